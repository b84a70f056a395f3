"""The blocking API. Only `waiting` and `worker` are written by hand."""
