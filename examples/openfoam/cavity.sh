#!/bin/sh
# Run OpenFOAM's cavity tutorial in the current folder, with a lid that moves back and forth.
#   sh cavity.sh VISCOSITY   # in m^2/s
set -e
cp -r "$WM_PROJECT_DIR"/tutorials/incompressible/icoFoam/cavity/cavity/* .
foamDictionary constant/transportProperties -entry nu -set "$1"
foamDictionary 0/U -entry boundaryField/movingWall -set "{
  type uniformFixedValue;
  uniformValue {type sine; frequency 1; scale (1 0 0); level (0.5 0 0);}
}"
foamDictionary system/controlDict -entry endTime -set 2
foamDictionary system/controlDict -entry deltaT -set 0.0025
foamDictionary system/controlDict -entry writeInterval -set 8
blockMesh
icoFoam
