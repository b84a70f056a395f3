"""Runs Home Assistant's core with its MQTT integration, and a listener on `#` as in its "Listen to a topic" panel.

    home_assistant.py CONFIG_FOLDER BROKER_PORT EVENTS_FILE

Appends a JSON line `[SOURCE, NAME, VALUE]` to the file for each change of a sensor and each message that the listener gets.
The full bootstrap is not used, because it loads the frontend and dozens of unrelated integrations.
"""

import asyncio
import json
import logging
import sys
from types import MappingProxyType

from homeassistant import auth, bootstrap, config_entries, core, loader
from homeassistant.components import mqtt
from homeassistant.const import EVENT_STATE_CHANGED
from homeassistant.core_config import async_process_ha_core_config
from homeassistant.setup import async_setup_component


async def main(folder, port, events):
    hass = core.HomeAssistant(folder)
    hass.config.skip_pip = True
    loader.async_setup(hass)
    hass.config_entries = config_entries.ConfigEntries(hass, {})
    await loader.async_get_custom_components(hass)
    if not await bootstrap.async_load_base_functionality(hass):
        sys.exit("Home Assistant could not load its registries")
    hass.auth = await auth.auth_manager_from_config(hass, [], [])
    await async_process_ha_core_config(hass, {})
    for domain in ("homeassistant", "mqtt"):
        if not await async_setup_component(hass, domain, {}):
            sys.exit(f"Home Assistant could not set up {domain}")

    @core.callback
    def record_state(event):
        if state := event.data["new_state"]:
            print(json.dumps(["sensor", state.name, state.state]), file=events, flush=True)

    @core.callback
    def record_message(message):
        print(json.dumps(["listener", message.topic, message.payload]), file=events, flush=True)

    hass.bus.async_listen(EVENT_STATE_CHANGED, record_state)
    entry = config_entries.ConfigEntry(
        domain="mqtt",
        title="Restante",
        data={"broker": "127.0.0.1", "port": port, "protocol": "5"},
        options={},
        source=config_entries.SOURCE_USER,
        version=mqtt.const.CONFIG_ENTRY_VERSION,
        minor_version=mqtt.const.CONFIG_ENTRY_MINOR_VERSION,
        unique_id=None,
        discovery_keys=MappingProxyType({}),
        subentries_data=None,
    )
    await hass.config_entries.async_add(entry)
    if entry.state is not config_entries.ConfigEntryState.LOADED:
        sys.exit(f"Home Assistant could not load the MQTT integration: {entry.state}")
    await mqtt.async_subscribe(hass, "#", record_message)
    await hass.async_run()


logging.basicConfig(level=logging.WARNING, format="%(asctime)s %(levelname)s %(name)s %(message)s")
with open(sys.argv[3], "a") as file:
    asyncio.run(main(sys.argv[1], int(sys.argv[2]), file))
