raise SystemExit("a message has made the worker import this module")
