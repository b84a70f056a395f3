// Uses the client that OpenAPI Generator's typescript-fetch generates.
import * as api from "./api";

declare const process: { env: Record<string, string> };

function expectEqual(actual: unknown, expected: unknown) {
  if (JSON.stringify(actual) !== JSON.stringify(expected)) throw new Error(`${JSON.stringify(actual)} is not ${JSON.stringify(expected)}`);
}

async function problemOf(request: Promise<unknown>): Promise<api.Problem> {
  const error = await request.then(() => new Error("the request succeeded"), (error) => error);
  if (!(error instanceof api.ResponseError)) throw error;
  return api.ProblemFromJSON(await error.response.json());
}

const connect = (accessToken: string) => new api.Configuration({ basePath: process.env.RESTANTE_URL, accessToken });

async function main() {
  const admin = connect(process.env.ADMIN_TOKEN);
  expectEqual((await new api.ClusterApi(admin).status()).time instanceof Date, true);
  expectEqual((await new api.NamespacesApi(admin).createNamespace({ createNamespaceRequest: { name: "ts" } })).name, "ts");
  await new api.QueuesApi(admin).createQueue({ queue: "ts.jobs", queueSettingsRequest: { maxAttempts: 3 } });
  await new api.RolesApi(admin).createRole({ createRoleRequest: { name: "ts", permissions: ["send queue:ts.jobs", "consume queue:ts.jobs"] } });
  await new api.UsersApi(admin).createUser({ createUserRequest: { name: "ts", roles: ["ts"] } });
  const token = await new api.TokensApi(admin).createToken({ createTokenRequest: { user: "ts" } });

  const worker = connect(token.token);
  expectEqual((await new api.AuthApi(worker).getIdentity()).user, "ts");
  expectEqual((await new api.AuthApi(worker).createTicket()).expiresAt instanceof Date, true);

  const job = { resize: 17, tags: ["a", null] };
  for (let attempt = 0; attempt < 2; attempt++) {
    expectEqual((await new api.QueuesApi(worker).sendToQueue({ queue: "ts.jobs", body: job, idempotencyKey: "job-1" })).offset, 1);
  }
  await new api.MessagesApi(worker).sendMessage({ message: { to: { queue: "ts.jobs" }, payloadJson: job } });
  const leases = new api.LeasesApi(worker);
  const { messages } = await leases.receive({ queue: "ts.jobs", wait: 30, receiveRequest: { maxMessages: 10 } });
  expectEqual(messages.map((message) => [message.payloadJson, message.timestamp instanceof Date]), [[job, true], [job, true]]);
  for (const { lease, messageId } of messages) {
    expectEqual(Number.isSafeInteger(messageId), true);
    expectEqual((await leases.ackLease({ lease })).status, api.LeaseStatus.Acked);
  }

  await new api.ClientsApi(admin).registerClient({ registerRequest: { name: "ts/bob" } });
  const message = { to: "ts/bob", payload: "hello", headers: { colour: "red" } };
  expectEqual((await problemOf(new api.MessagesApi(worker).sendMessage({ message }))).code, "permission_denied");
  await new api.MessagesApi(admin).sendMessage({ message });
  const inboxes = new api.InboxApi(admin);
  const inbox = await inboxes.getInbox({ name: "ts/bob" });
  expectEqual(inbox.messages.map(({ payload, headers }) => [payload, headers]), [[message.payload, message.headers]]);
  expectEqual(await (await inboxes.getMessage({ name: "ts/bob", offset: 1, registration: inbox.registration })).text(), "hello");
  expectEqual((await inboxes.ack({ name: "ts/bob", ackRequest: inbox.ack! })).acked, 1);

  await new api.TokensApi(admin).revokeToken({ id: token.id });
  expectEqual((await problemOf(new api.AuthApi(worker).getIdentity())).status, 401);
  console.log("ok: the generated TypeScript client");
}

main();
