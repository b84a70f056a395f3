"""The asyncio API. `generate_sync.py` derives the blocking API from it."""
