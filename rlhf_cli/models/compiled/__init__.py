"""model.compile: find the parts of a model that compiled kernels can replace, check the kernels, and install them."""
