"""The environment variables of Ray's processes. Ray reads some of them when it is imported."""

START_S = 600  # imports from a busy parallel file system can take minutes
QUIET = {
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_IGNORE_UNHANDLED_ERRORS": "1",  # of calls whose result is no longer needed
}
OWN_RAY = {  # defaults for a Ray that Billow starts
    "RAY_enable_metrics_collection": "0",  # with ray[default], this costs CPU time and a port
    # At Ray's default of 15, readers that share cores with a simulation run only while it waits.
    "RAY_worker_niceness": "0",
    # The head would keep the last 100,000 calls for a dashboard that is not running.
    "RAY_task_events_report_interval_ms": "0",
    "RAY_task_events_max_num_task_in_gcs": "1000",  # a driver that joins later still reports
    "RAY_event_stats": "0",  # timings of every handler, for Ray's debug logs
    # The raylet often connects to its own store too early, and would then pause for a second.
    "RAY_raylet_client_connect_timeout_milliseconds": "100",
    "RAY_raylet_client_num_connect_attempts": "100",
    "RAY_prestart_worker_first_driver": "0",  # or each core imports Python from the file system
    "RAY_max_io_workers": "2",  # that spill, and as many that restore; each takes 100 MB
    "RAY_worker_register_timeout_seconds": str(START_S),
    "RAY_worker_maximum_startup_concurrency": "64",  # or slow imports add up, one wait per core
    "RAY_agent_register_timeout_ms": str(1000 * START_S),
}
# Ray terminates a driver whose node is declared dead, or whose head has been gone for a minute.
# On one machine the run notices both by itself, and needs the time for its checkpoint and summary.
LOCAL_RAY = {"RAY_gcs_rpc_server_reconnect_timeout_s": "600"}
# Despite its name, this keeps Ray's processes on any system from looking up a route to 8.8.8.8.
# They are given their node's address anyway.
NO_ROUTE_LOOKUP = {"RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0"}
