// The API that Node and browsers share. Their entry points add `connect`.

export type { Access, Identity, NewToken, TokenInfo, TokenOptions } from "./access.js";
export type { CallOptions } from "./arguments.js";
export type { Client, ClientInfo, RequestOptions, TopicSummary, Workers } from "./client.js";
export type { Cursor, CursorInfo, CursorMessage, CursorOptions } from "./cursor.js";
export {
  AuthenticationError,
  BatchError,
  ClosedError,
  FencedError,
  FlowIncompleteError,
  InvalidArgumentError,
  JobCancelledError,
  JobError,
  JobExpiredError,
  JobFailedError,
  JobForgottenError,
  JobForwardedError,
  JobPendingError,
  LeaseEndedError,
  LimitExceededError,
  NoReplyError,
  NotFoundError,
  OutcomeUnknownError,
  PermissionDeniedError,
  type Problem,
  RejectedError,
  RestanteError,
  UnavailableError,
  UnsupportedError,
} from "./errors.js";
export { chain, chord, type Flow, group } from "./flows/flow.js";
export type { FlowHandle, FlowProgress } from "./flows/handle.js";
export type { FlowOptions } from "./flows/send.js";
export type { SubscribeOptions } from "./handle.js";
export type {
  ConsumeOptions,
  Inbox,
  InboxInfo,
  InboxMessage,
  InboxSettings,
  NackOptions,
  RetryPolicy,
} from "./inbox.js";
export type { JobHandle, WaitOptions } from "./job-handle.js";
export type { Dependency, Explanation, JobInfo, JobState, WaitReason } from "./jobs/info.js";
export type { Debounce, FailurePolicy, JobRef, RelationOptions, Unique } from "./jobs/relations.js";
export type {
  BulkAction,
  BulkOptions,
  Changed,
  JobAction,
  JobCounts,
  JobFilter,
  JobPage,
  PageOptions,
} from "./jobs/search.js";
export type { Destination, Message, MessageOptions, Outgoing, PublishAck, SendOptions } from "./message.js";
export type { ReadOptions, Start, TopicMessage } from "./pages.js";
export type { Content, Payload } from "./payload.js";
export type { Producer } from "./producer.js";
export type {
  MuteOptions,
  PauseTarget,
  Queue,
  QueueInfo,
  QueueProblem,
  QueueSettings,
  RedriveOptions,
  TaskStatistics,
} from "./queue.js";
export type { Schedule, ScheduleDefinition, ScheduleInfo, ScheduleOptions } from "./schedule.js";
export type { ConnectOptions, Logger, TlsOptions } from "./settings.js";
export type { AroundHook, EnqueueHook, ScopeHook, TaskHook, TaskRun } from "./tasks/hooks.js";
export type { Jsonified } from "./tasks/json.js";
export type { TaskContext, TaskHandler, TaskOptions } from "./tasks/runner.js";
export type { Schema } from "./tasks/schema.js";
export { instrumentSentry, type SentryOptions } from "./tasks/sentry.js";
export type { EnqueueOptions, PrepareOptions, Returned, StepOptions, Task, TaskCall } from "./tasks/task.js";
export {
  Tasks,
  type TasksOptions,
  type TaskWorkerOptions,
} from "./tasks/tasks.js";
export type { UniquenessOptions } from "./tasks/uniqueness.js";
export type { Retention, Topic, TopicInfo } from "./topic.js";
export { type Handler, InterruptedError, type Interruption, type Job, type JobContext } from "./worker/job.js";
export type { WorkerOptions } from "./worker/options.js";
export type { RetryOptions } from "./worker/policy.js";
export { DeadLetter, Decline, Postpone, Retry } from "./worker/verdicts.js";
export type { Worker, WorkerHealth } from "./worker/worker.js";
