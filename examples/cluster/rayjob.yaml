# A KubeRay job. UNTESTED ON KUBERNETES.
# It needs the image of the Dockerfile beside it, with your plug-ins, and a ReadWriteMany volume claim
# that holds my.yaml. Restrict access to the pods, and see docs/sites.md for Ray's outside requests.
apiVersion: ray.io/v1
kind: RayJob
metadata:
  name: billow
spec:
  entrypoint: billow run /shared/my.yaml --address auto --out /shared/runs/first --continue --plain
  backoffLimit: 3   # each retry gets a new cluster and continues from the last checkpoint
  shutdownAfterJobFinishes: true
  rayClusterSpec:
    headGroupSpec:
      rayStartParams: {}
      template: &pod
        spec:
          containers:
            - name: ray
              image: example.invalid/your-billow-image
              env:
                - {name: RAY_USAGE_STATS_ENABLED, value: "0"}
                - {name: RAY_USAGE_STATS_REPORT_URL, value: disabled}
                - {name: GLIBC_TUNABLES, value: glibc.malloc.tcache_count=2000}
              # KubeRay runs this before `ray start`. It keeps Ray from querying cloud metadata.
              args: ["echo {} > $HOME/ray_bootstrap_config.yaml"]
              resources:
                limits: {cpu: 4, memory: 8Gi}
              volumeMounts:
                - {name: shared, mountPath: /shared}
          volumes:
            - name: shared
              persistentVolumeClaim: {claimName: billow-shared}
    workerGroupSpecs:
      - groupName: learners
        replicas: 2
        minReplicas: 2
        maxReplicas: 2
        rayStartParams: {}
        template: *pod
