"""Pull and push beside MXNet's KVStore; see `__main__`.

MXNet has its own environment, without paramserver. So `plan` and `process` import only numpy.
"""
