// Polling. A page keeps its data through transient errors, and `outdated` tells the frame to say so.
import { request } from "./api.js";
import { store, useEffect, useRef, useState } from "./preact.js";

const INTERVAL_MS = 2000;
/** After several requests, the pause is this many times as long as they took, which bounds the load on a server. */
const PAUSE_FACTOR = 10;
const PAUSE_MAX_MS = 30_000;
const RETRY_MS = 1000;
/** A proxy picks another server for the next request, so a single failure is not reported. */
const FAILURES_TO_REPORT = 2;

/** The resources that cannot be refreshed, as `{ error, loadedAt }` by an opaque key. */
export const outdated = store(new Map());

function setOutdated(key, entry) {
  if (!entry && !outdated.get().has(key)) return;
  const entries = new Map(outdated.get());
  if (entry) entries.set(key, entry);
  else entries.delete(key);
  outdated.set(entries);
}

const changes = store(0);

/** Reloads every resource on the page. Call it after changing something. */
export const refresh = () => changes.set(changes.get() + 1);

const isVisible = store(!document.hidden);
document.addEventListener("visibilitychange", () => isVisible.set(!document.hidden));

/**
 * Loads `url` every `intervalMs` while the tab is visible, and returns `{ data, error, isLoading }`.
 *
 * A null `url` loads nothing. With `keep`, the data of the previous URL stays until the new one has loaded. A `paused`
 * resource is loaded again only by `refresh`. `read(get)` loads data that takes several calls of `get(url)`; `url` then only
 * identifies that data.
 */
export function useResource(url, { intervalMs = INTERVAL_MS, keep = false, paused = false, read } = {}) {
  const [state, setState] = useState({});
  const loadedAt = useRef();
  const isActive = isVisible.use() && !paused;
  const version = changes.use();

  useEffect(() => () => setOutdated(loadedAt, null), [url]);
  useEffect(() => {
    if (!url || (!isActive && state.url === url && state.version === version)) return;
    const aborter = new AbortController();
    let timer;
    let failures = 0;
    async function load() {
      const startedAt = Date.now();
      let requests = 0;
      function get(url) {
        requests += 1;
        return request("GET", url, { signal: aborter.signal });
      }
      const { data, error } = await (read ? read(get) : get(url)).then(
        (data) => ({ data }),
        (error) => ({ error }),
      );
      if (aborter.signal.aborted) return;
      failures = error?.isTransient || error?.status === 429 ? failures + 1 : 0;
      if (failures === 0) {
        loadedAt.current = Date.now();
        setOutdated(loadedAt, null);
        setState({ url, version, data, error });
      } else if (failures >= FAILURES_TO_REPORT) {
        setOutdated(loadedAt, { error, loadedAt: loadedAt.current });
        setState((previous) => ({ url, error, data: previous.url === url ? previous.data : undefined }));
      }
      const pauseMs = Math.max(intervalMs, requests > 1 ? Math.min(PAUSE_FACTOR * (Date.now() - startedAt), PAUSE_MAX_MS) : 0);
      if (failures > 0 || isActive) timer = setTimeout(load, failures > 0 ? RETRY_MS : pauseMs);
    }
    load();
    return () => {
      aborter.abort();
      clearTimeout(timer);
    };
  }, [url, isActive, version]);

  if (state.url === url) return state;
  return { data: keep ? state.data : undefined, isLoading: Boolean(url) };
}

/**
 * Loads a list that the API pages by position. `url(position)` returns the URL of a page, and `next(data, position)` the
 * position after it, or nothing at the end. The first page's position is undefined. The option `read` also gets the position.
 *
 * Returns the resource with its `position` and `number`, and with `back` and `forward` where they are possible.
 */
export function usePages(url, next, { read, ...options } = {}) {
  const [positions, setPositions] = useState([]);
  const position = positions.at(-1);
  const resource = useResource(url(position), { keep: true, read: read && ((get) => read(get, position)), ...options });
  const loaded = useRef();
  if (!resource.isLoading) loaded.current = position;
  const following = resource.data && next(resource.data, loaded.current);
  return {
    ...resource,
    position: loaded.current,
    number: positions.length + 1,
    back: positions.length > 0 ? () => setPositions(positions.slice(0, -1)) : null,
    forward: following ? () => resource.isLoading || setPositions([...positions, following]) : null,
  };
}
