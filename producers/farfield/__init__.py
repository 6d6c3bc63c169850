"""Direct and binned summation of far-field radiation amplitudes for `producers.radiation`."""
