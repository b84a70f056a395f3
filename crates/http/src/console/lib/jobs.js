// Reads of jobs that take several requests, because the server examines a bounded number of jobs in each.
// `get(url)` sends one request.
import { ApiError, path, withQuery } from "./api.js";

/** The topics in which Django's backend and the outbox record the job for each of their ids, with the prefix of each key. */
const ID_RECORDS = [
  ["django.task-records", "started"],
  ["django.task-records", "enqueued"],
  ["outbox.records", "enqueued"],
];

const QUEUES_PER_REQUEST = 500;

/** The number of jobs in some groups of a count. */
export const sum = (groups) => groups.reduce((total, { jobs }) => total + jobs, 0);

/** Follows the search at `url` from `cursor` until it has `limit` jobs, or has made `requests`. Returns `{ jobs, next }`. */
export async function searchJobs(get, url, { cursor, limit, requests }) {
  const jobs = [];
  do {
    const page = await get(withQuery(url, { cursor, limit: limit - jobs.length }));
    jobs.push(...page.jobs);
    cursor = page.next;
  } while (cursor && jobs.length < limit && --requests > 0);
  return { jobs, next: cursor };
}

const holdsJobs = ({ stats, results, dead_letters, cancelled_jobs = 0 }) =>
  stats.ready + stats.in_flight + stats.blocked + stats.retrying + stats.delayed + results + dead_letters + cancelled_jobs > 0;

/**
 * Like `searchJobs`, through the queues in name order. It skips those that the user may not consume, and the default dead-letter queues,
 * whose jobs are found under their origins. `next` is `{ after, queue, cursor }`: the last finished queue, and the place in the following one.
 */
export async function searchAllQueues(get, filter, { position = {}, limit, requests }) {
  const jobs = [];
  let { after } = position;
  for (;;) {
    const { queues, more } = await get(withQuery("queues", { after, limit: QUEUES_PER_REQUEST }));
    for (const queue of queues) {
      const { name } = queue;
      if (holdsJobs(queue) && (!name.endsWith(".dlq") || name.endsWith(".inbox.dlq"))) {
        let cursor = name === position.queue ? position.cursor : undefined;
        do {
          if (jobs.length >= limit || requests-- <= 0) return { jobs, next: { after, queue: name, cursor } };
          const url = withQuery(path`queues/${name}/jobs`, { ...filter, cursor, limit: limit - jobs.length });
          const page = await get(url).catch((error) => ([403, 404].includes(error.status) ? { jobs: [] } : Promise.reject(error)));
          jobs.push(...page.jobs);
          cursor = page.next;
        } while (cursor);
      }
      after = name;
    }
    if (!more) return { jobs };
    if (requests-- <= 0) return { jobs, next: { after } };
  }
}

/** Adds up the counts at `url`. Returns `{ groups, start, isPartial }`, with the largest group first. */
export async function countJobs(get, url, { requests = Infinity, onPage } = {}) {
  const groups = new Map();
  let page;
  do {
    page = await get(withQuery(url, { cursor: page?.next }));
    for (const group of page.counts) {
      const key = JSON.stringify([group.task, group.state, group.error]);
      groups.set(key, { ...group, key, jobs: group.jobs + (groups.get(key)?.jobs ?? 0) });
    }
    onPage?.(page);
  } while (page.next && --requests > 0);
  const sorted = [...groups.values()].sort((one, other) => other.jobs - one.jobs);
  return { groups: sorted, start: page.start, isPartial: Boolean(page.next) };
}

/** The jobs that `id` names: a job id, `QUEUE:ID`, or the id of a Django result or of an outbox row. */
export async function findJobs(get, id) {
  const inQueue = async (queue, job) => [{ queue, ...(await get(path`queues/${queue}/jobs/${job}`)) }];
  const [, queue, number] = id.match(/^(?:job-|(.+):)?(\d{1,19})$/s) ?? [];
  if (number) return queue ? inQueue(queue, number) : (await get(path`jobs/${number}`)).jobs;
  if (!/^(key-)?[0-9a-f]{32}$/.test(id))
    throw new ApiError(404, { detail: "this is not a job id; use the number from a publish ack or a worker's log, or a Django result's id" });

  const reads = await Promise.allSettled(
    ID_RECORDS.map(([topic, prefix]) => get(withQuery(path`topics/${topic}/messages`, { key: `${prefix}:${id}` }))),
  );
  const errors = reads.map(({ reason }) => reason).filter((error) => error && error.status !== 404);
  const records = reads.flatMap(({ value }) => value?.messages ?? []).map(({ payload }) => JSON.parse(payload));
  const [latest] = records.filter(({ job }) => job != null).sort((one, other) => other.job - one.job);
  if (latest) return inQueue(latest.queue, latest.job);
  throw errors[0] ?? new ApiError(404, { detail: "no Django result or outbox row has this id; it may not be sent yet, or its record has expired" });
}
