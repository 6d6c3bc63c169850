"""Access to openPMD files through h5py and openPMD-api, which run in a helper process."""
