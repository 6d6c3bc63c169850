#!/bin/sh
# Mesh a channel with a bump on its floor, and solve its steady laminar flow in the current folder.
#   sh bump.sh HEIGHT LENGTH START   # of the bump, in m; the channel is 1 m high and 6 m long
set -e
cp -r "$WM_PROJECT_DIR"/tutorials/incompressible/simpleFoam/pitzDaily/* .

# Three blocks: before the bump, above it, and behind it. Their lengths give the numbers of cells.
awk -v h="$1" -v l="$2" -v s="$3" 'BEGIN {
  split(0 " " s " " s + l " " 6, x)
  print "FoamFile {version 2.0; format ascii; class dictionary; object blockMeshDict;}"
  print "vertices ("
  for (z = 0; z < 2; z++) for (y = 0; y < 2; y++) for (i = 1; i < 5; i++) print "(", x[i], y, z / 10, ")"
  print "); blocks ("
  for (i = 0; i < 3; i++) {
    cells = int((x[i + 2] - x[i + 1]) * (i == 1 ? 16 : 8))
    print "hex (", i, i + 1, i + 5, i + 4, i + 8, i + 9, i + 13, i + 12, ")"
    print "(", cells, int(14 + 12 * h), "1) simpleGrading (1 1 1)"
  }
  print "); edges ("
  for (z = 0; z < 2; z++) {
    print "spline", 1 + 8 * z, 2 + 8 * z, "("
    for (t = 0.05; t < 0.99; t += 0.05) print "(", s + t * l, h * sin(3.14159265 * t) ^ 2, z / 10, ")"
    print ")"
  }
  print ");"
}' > system/blockMeshDict
cat >> system/blockMeshDict <<END
defaultPatch {name frontAndBack; type empty;}
boundary (
  inlet {type patch; faces ((0 8 12 4));}
  outlet {type patch; faces ((3 7 15 11));}
  lowerWall {type wall; faces ((0 1 9 8) (1 2 10 9) (2 3 11 10));}
  upperWall {type wall; faces ((4 12 13 5) (5 13 14 6) (6 14 15 7));}
);
END

foamDictionary constant/turbulenceProperties -entry simulationType -set laminar
foamDictionary constant/transportProperties -entry nu -set 0.01
foamDictionary 0/U -entry boundaryField/inlet/value -set "uniform (1 0 0)"
foamDictionary system/fvSolution -entry SIMPLE/residualControl -set "{p 1e-4; U 1e-5;}"
foamDictionary system/fvSolution -entry SIMPLE/nNonOrthogonalCorrectors -set 1
blockMesh
simpleFoam -noFunctionObjects
