"""The logger of tasks and their workers."""

import logging

log = logging.getLogger("restante.tasks")
