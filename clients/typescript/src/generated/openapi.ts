// Generated from crates/http/openapi.json by `npm run generate`. Do not edit.

export type paths = Record<string, never>;
export type webhooks = Record<string, never>;
export interface components {
    schemas: {
        /** @description What one user, or the namespace itself, stores. */
        Account: {
            /** @description Identifies the account in `/v1/usage/objects`, and for paging. */
            id: string;
            /**
             * @description Its user. Null for the namespace's own account, which holds users, roles, tokens, the subscriptions of shared
             *     groups, and whatever was created while authentication was off.
             */
            user?: string | null;
            /** @description Whether the user belongs to an identity provider. */
            external: boolean;
            /** @description Whether the user is an administrator of the cluster from another namespace. */
            foreign: boolean;
            /** @description Whether the user was deleted. */
            deleted: boolean;
            /** @description What the account holds. Its limits are null unless it is held to a user's share. */
            usage: components["schemas"]["Usage"];
            /**
             * Format: int64
             * @description Number of its subscriptions and dead-letter routes that lack a permission.
             */
            suspended_objects: number;
            /**
             * Format: int64
             * @description Number of due messages that are held back because the user has lost the permission to send them.
             */
            suspended_messages: number;
        };
        /** @description A page of accounts. */
        Accounts: {
            /** @description The namespace's own account, and then the users by name. */
            accounts: components["schemas"]["Account"][];
            /** @description Whether more accounts follow. */
            more: boolean;
        };
        /**
         * @description The results to send with the ack of one delivery.
         * @example {
         *       "send": []
         *     }
         */
        AckAndSendRequest: {
            /** @description The sender of the results: a registered client. Defaults to the owner of the inbox. */
            from?: string | null;
            /** @description Messages to send atomically with the ack. Together they may be as large as one message. */
            send?: components["schemas"]["Part"][];
        };
        /** @description A WebSocket frame that acks messages. */
        AckFrame: {
            /** @description `ack` */
            type: string;
            /** @description Any JSON value up to 1 KiB, which the response repeats. */
            id?: unknown;
            /**
             * Format: int64
             * @description Acks every offset up to and including this one.
             */
            up_to: number;
            /** @description Further ranges to ack, above `up_to`. */
            ranges?: components["schemas"]["Range"][] | null;
        };
        /**
         * @description What to store or to send with the ack of a lease. A result and `send` exclude each other.
         * @example {
         *       "result_json": {
         *         "width": 640
         *       }
         *     }
         */
        AckLeaseRequest: {
            /** @description The job's result as text, up to 256 KiB. A queue without `result_ttl_ms` discards it. */
            result?: string | null;
            /** @description The result as a JSON value, stored as it is written here. */
            result_json?: unknown;
            /**
             * Format: byte
             * @description A binary result, in base64.
             */
            result_base64?: string | null;
            /** @description The sender of the messages in `send`: a registered client. Defaults to `anonymous`. */
            from?: string | null;
            /** @description Messages to send atomically with the ack. Together they may be as large as one message. */
            send?: components["schemas"]["Part"][];
        };
        /**
         * @description Leases to ack: 1 to 1000 in both lists together.
         * @example {
         *       "leases": [
         *         "9c41e07b0000-1"
         *       ]
         *     }
         */
        AckLeasesRequest: {
            /** @description The `lease` of each message that has no result. */
            leases?: components["schemas"]["LeaseToken"][];
            /** @description The leases that have a result. */
            results?: components["schemas"]["LeaseResult"][];
        };
        /**
         * @description Offsets to ack.
         * @example {
         *       "epoch": 0,
         *       "registration": 196608,
         *       "up_to": 1
         *     }
         */
        AckRequest: {
            /**
             * Format: int64
             * @description The registration in which the messages were received.
             */
            registration: number;
            /**
             * Format: int64
             * @description The epoch in which the messages were received.
             */
            epoch: number;
            /**
             * Format: int64
             * @description Acks every offset up to and including this one.
             */
            up_to: number;
            /** @description Further ranges to ack, above `up_to`. */
            ranges?: components["schemas"]["Range"][];
        };
        /** @description The result of an ack. */
        AckResponse: {
            /**
             * Format: int64
             * @description The ack floor: every offset up to this one is acked.
             */
            acked: number;
        };
        /** @description The result of acking several leases. */
        AckedLeases: {
            /** @description Number of the given leases that are acked, by this request or an earlier one. */
            acked: number;
            /**
             * @description The status of each lease, first those of `leases` and then those of `results`. `backpressure` means that the
             *     lease continues because there is no room for its result, so ack it again later. Any other than that and `acked`
             *     means that the lease was stale.
             */
            statuses: components["schemas"]["LeaseStatus"][];
        };
        /** @description A request to add a server. */
        AddServerRequest: {
            /**
             * @description The new server's name.
             * @example d
             */
            name: string;
            /**
             * @description Its address, as `host:port`.
             * @example 10.0.0.4:8080
             */
            address: string;
        };
        /** @description One thing that an operator can do. */
        Advice: {
            /** @description What it achieves: one sentence without a full stop. */
            text: string;
            /** @description The shell command that does it, if there is one. Words in capitals are to be replaced. No command discards a message. */
            command?: string | null;
        };
        /**
         * @description The scope of a broadcast.
         * @enum {string}
         */
        All: "clients";
        /** @description The connection of an AMQP client. */
        AmqpConnection: {
            /**
             * Format: int64
             * @description Its id.
             */
            id: number;
            /** @description The name that its application has given it, or empty. */
            name: string;
            /** @description The client's library and its version. */
            product: string;
            /** @description The client's network address. */
            peer: string;
            /** @description The server that holds it. */
            server: string;
            /** @description Its user. */
            user?: string | null;
            /**
             * Format: date-time
             * @description When it was opened, in RFC 3339.
             */
            opened_at: string;
            /**
             * Format: int32
             * @description Number of its consumers.
             */
            consumers: number;
            /**
             * Format: int64
             * @description Number of messages that it holds.
             */
            unacked: number;
        };
        /** @description A page of AMQP connections. */
        AmqpConnections: {
            /** @description The connections, oldest first. */
            connections: components["schemas"]["AmqpConnection"][];
            /** @description Whether more follow. */
            more: boolean;
        };
        /** @description A queue as AMQP clients see it. */
        AmqpQueue: {
            /** @description Whether it was created by a declaration. Otherwise it has its own retry policy and dead-letter queue. */
            declared: boolean;
            /** @description The flag that AMQP clients must declare. The queue is durable either way. */
            durable: boolean;
            /** @description Whether it is deleted when its last consumer leaves. */
            auto_delete: boolean;
            /**
             * Format: int64
             * @description The id of the only connection that may use it.
             */
            exclusive_to?: number | null;
            /** @description The declared arguments. */
            arguments: {
                [key: string]: unknown;
            };
            /** @description The arguments that an operator has set in their place. */
            overrides: {
                [key: string]: unknown;
            };
            /** @description The name of the policy that applies to it. */
            policy?: string | null;
            /** @description The arguments that are in effect. */
            effective_arguments: {
                [key: string]: unknown;
            };
            /** @description Where each of those comes from. */
            argument_sources: {
                [key: string]: components["schemas"]["ArgumentSource"];
            };
            /** @description Its arguments, and the keys of its policy, that have no effect. */
            ignored_arguments: string[];
            /**
             * Format: int64
             * @description Number of its dead letters that are yet to be routed.
             */
            waiting_dead_letters: number;
            /** @description The first few full queues for which they wait, with their numbers. */
            waiting_for: {
                [key: string]: number;
            };
            /** @description The users for whom its dead-letter exchange acts. */
            route_owners: components["schemas"]["ObjectOwner"][];
        };
        /**
         * @description The properties that AMQP clients declare for a queue.
         * @example {
         *       "arguments": {
         *         "x-dead-letter-exchange": "failed"
         *       }
         *     }
         */
        AmqpQueueRequest: {
            /** @description The flag that AMQP clients must declare. Defaults to true. The queue is durable either way. */
            durable?: boolean | null;
            /** @description Whether it is deleted when its last consumer leaves. */
            auto_delete?: boolean | null;
            /** @description Arguments such as `x-message-ttl`. Values are strings, integers, booleans or null. */
            arguments?: {
                [key: string]: unknown;
            };
        };
        /** @description The state of a release after its announcement. */
        AnnouncedRelease: {
            /**
             * Format: int64
             * @description The release's id.
             */
            id: number;
            /** @description Whether another release of the application has taken effect since this one did. */
            superseded: boolean;
            /** @description Whether the caller should declare its queue settings and schedules now, and then finish the declaration. */
            pending: boolean;
        };
        /** @description A release of an application. */
        ApplicationRelease: {
            /**
             * Format: int64
             * @description Its id.
             */
            id: number;
            /** @description The application, or null if it has no name. */
            application?: string | null;
            /** @description Its name. */
            release: string;
            /**
             * Format: date-time
             * @description When it was first announced, in RFC 3339.
             */
            created_at: string;
            /** @description The release of the application that is in effect instead. */
            superseded_by?: string | null;
            /** @description Whether a process has yet to make or finish its declaration. */
            pending: boolean;
            /** @description Whether it is superseded, or another release of the application was announced more recently. */
            contested: boolean;
        };
        /**
         * @description Where the value of an argument comes from.
         * @enum {string}
         */
        ArgumentSource: "setting" | "override" | "declaration" | "policy" | "default";
        /**
         * @description A request to attach as an inbox's consumer.
         * @example {
         *       "prefetch": 100
         *     }
         */
        AttachRequest: {
            /**
             * Format: int64
             * @description Attach only if this is the client's registration.
             */
            registration?: number | null;
            /**
             * Format: int64
             * @description Attach only if this is the current epoch.
             */
            epoch?: number | null;
            /**
             * Format: int64
             * @description Maximum number of unacked messages to deliver. Defaults to 1024.
             */
            prefetch?: number | null;
            /**
             * @description A hexadecimal id that makes retries idempotent. Also set `epoch`, or a delayed duplicate could fence a newer
             *     consumer.
             */
            request_id?: string | null;
        };
        /** @description An attached consumer. */
        AttachResponse: {
            /**
             * Format: int64
             * @description The client's registration id.
             */
            registration: number;
            /**
             * Format: int64
             * @description The consumer's epoch.
             */
            epoch: number;
            /**
             * Format: int64
             * @description The ack floor: every offset up to this one is acked.
             */
            acked: number;
            /**
             * Format: int32
             * @description Maximum number of unacked messages delivered to it.
             */
            prefetch: number;
        };
        /** @description One run of a job. */
        Attempt: {
            /** @description Its worker, as the parts of `name@host:pid` that the consumer has given. */
            worker?: string | null;
            /**
             * Format: date-time
             * @description When the job was leased, in RFC 3339.
             */
            started_at: string;
            /**
             * Format: date-time
             * @description When the lease ended, in RFC 3339, unless it is running.
             */
            ended_at?: string | null;
            /** @description The first 256 bytes of its error if it has failed, which are empty if the worker gave none. */
            error?: string | null;
        };
        /**
         * @description Several messages from one sender, sent in order.
         * @example {
         *       "messages": [
         *         {
         *           "payload": "one",
         *           "to": {
         *             "queue": "jobs"
         *           }
         *         },
         *         {
         *           "payload": "two",
         *           "to": "alice"
         *         }
         *       ]
         *     }
         */
        Batch: {
            /**
             * @description The sender: a registered client. Defaults to `anonymous`.
             * @example alice
             */
            from?: string | null;
            /** @description The messages. */
            messages: components["schemas"]["Part"][];
        };
        /** @description The result of a batch. */
        BatchOutcome: {
            /** @description Number of messages accepted. */
            accepted: number;
            /** @description The outcome of each message, in request order. */
            outcomes: components["schemas"]["PartOutcome"][];
        };
        /**
         * Format: binary
         * @description Bytes of any content type.
         */
        Binary: string;
        /** @description A rule by which an exchange passes messages on. */
        Binding: {
            /** @description Identifies it in a URL. */
            id: string;
            /** @description The exchange that passes messages on. */
            source: string;
            /** @description The queue or the exchange that receives them. */
            target: string;
            /** @description `queue` or `exchange`. */
            target_type: string;
            /** @description The routing key or pattern. */
            key: string;
            /** @description The headers to match, and `x-match`. */
            arguments: {
                [key: string]: unknown;
            };
            /** @description The first of its owners, who is charged for it. */
            owner?: string | null;
            /** @description The users who have added it. */
            owners: components["schemas"]["ObjectOwner"][];
            /** @description Whether its target misses the messages, because none of its owners has the permissions. */
            suspended: boolean;
        };
        /**
         * @description A binding to add.
         * @example {
         *       "key": "eu.#",
         *       "source": "orders",
         *       "target": "jobs"
         *     }
         */
        BindingRequest: {
            /** @description The exchange that passes messages on. */
            source: string;
            /** @description The queue or the exchange that receives them. */
            target: string;
            /** @description What `target` names. Defaults to `queue`. */
            target_type?: string | null;
            /** @description The routing key or pattern, of at most 255 bytes. Empty by default. */
            key?: string | null;
            /** @description For a headers exchange: the headers to match, and `x-match`. Values are strings, integers, booleans or null. */
            arguments?: {
                [key: string]: unknown;
            };
        };
        /** @description A page of bindings. */
        Bindings: {
            /** @description The bindings, by source and then by target. */
            bindings: components["schemas"]["Binding"][];
            /** @description Whether more follow. */
            more: boolean;
        };
        /** @description A bridge of this cluster, or the end that another cluster's bridge has here. */
        Bridge: {
            /** @description The bridge's name. That of another cluster's bridge is followed by `@` and an id. */
            name: string;
            /** @description What it is doing. */
            state: components["schemas"]["BridgeState"];
            pause?: components["schemas"]["BridgePause"] | null;
            wait?: components["schemas"]["BridgeWait"] | null;
            /**
             * Format: int64
             * @description For how many milliseconds it has waited; 0 without a wait.
             */
            waiting_ms: number;
            /** @description Whether it is being deleted, and so takes no new messages. */
            deleting: boolean;
            /** @description Whether it has yet to copy the last values that its topics had before it subscribed to them. */
            copying: boolean;
            source?: components["schemas"]["BridgeSourceStatus"] | null;
            destination?: components["schemas"]["BridgeDestinationStatus"] | null;
            /**
             * Format: int64
             * @description Number of messages in `dead_letter_queue`.
             */
            dead_letters: number;
            /** @description The queue in this cluster for messages that can never pass. It exists once it has had one. */
            dead_letter_queue: string;
            /** @description The same queue at a remote cluster that has the source. `source.dead_letters` counts its messages. */
            remote_dead_letter_queue?: string | null;
            /** @description The latest incidents, oldest first. */
            incidents: components["schemas"]["BridgeIncident"][];
            definition?: components["schemas"]["BridgeDefinition"] | null;
            reads?: components["schemas"]["BridgeFrom"] | null;
            /** @description The name of its end at a remote cluster, or null if another cluster runs it. */
            remote_end?: string | null;
            /** @description The user whom it acts for, or null if it was made without authentication. */
            owner?: string | null;
        };
        /**
         * @description What a bridge carries, and where to. It has no address and no secret: those belong to the remote.
         * @example {
         *       "direction": "outbound",
         *       "from": {
         *         "topics": [
         *           "sensors.>"
         *         ]
         *       },
         *       "remote": "cloud",
         *       "to": {
         *         "prefix": "site1"
         *       }
         *     }
         */
        BridgeDefinition: {
            /** @description The name of a remote from `GET /v1/remotes`. */
            remote: string;
            /** @description `outbound` if `from` is in this cluster, and `inbound` if it is at the remote. */
            direction: components["schemas"]["BridgeDirection"];
            /** @description The source. */
            from: components["schemas"]["BridgeFrom"];
            to?: components["schemas"]["BridgeTo"] | null;
            /**
             * Format: int64
             * @description The size of the buffer in bytes. Defaults to the quota for inboxes in the source's cluster.
             */
            max_bytes?: number | null;
            when_full?: components["schemas"]["BufferPolicy"] | null;
            /** @description The client id at an MQTT broker. By default, it is derived from the bridge's name and id. */
            client_id?: string | null;
        };
        /** @description What has become of a bridge's messages at its destination. The counters are totals since the creation of that end. */
        BridgeDestinationStatus: {
            /**
             * Format: int64
             * @description Messages that the destination has accepted.
             */
            accepted: number;
            /**
             * Format: int64
             * @description Copies that subscribers have missed, because they were full or suspended.
             */
            skipped: number;
            /**
             * Format: int64
             * @description Accepted messages that matched no subscription and no retained topic.
             */
            unroutable: number;
            /**
             * Format: int64
             * @description The quota of messages per second of the destination's namespace, if it has one. The bridge slows down to it.
             */
            rate_quota?: number | null;
        };
        /**
         * @description Which way a bridge carries messages. The cluster that defines it dials in both cases.
         * @enum {string}
         */
        BridgeDirection: "outbound" | "inbound";
        /** @description What a bridge reads. It has exactly one of these fields. */
        BridgeFrom: {
            /** @description Topic filters. What is published to matching topics enters the bridge's buffer. */
            topics?: string[] | null;
            /** @description A retained topic or family, which is copied from its oldest message on. */
            retained?: string | null;
            /** @description A queue, whose messages are moved. Its own consumers are served first. */
            queue?: string | null;
        };
        /** @description A break in the sequence of a bridge's messages. */
        BridgeIncident: {
            /**
             * Format: date-time
             * @description When it was reported, in RFC 3339.
             */
            at: string;
            /** @description What has happened. */
            kind: components["schemas"]["BridgeIncidentKind"];
            /**
             * Format: int64
             * @description An upper bound on the number of messages that are repeated, missing or read again.
             */
            messages: number;
            /** @description The same as a sentence. */
            text: string;
        };
        /**
         * @description What a bridge has found when it compared its two ends.
         * @enum {string}
         */
        BridgeIncidentKind: "source_reset" | "destination_lost" | "rewound" | "session_lost" | "unsubscribed";
        /**
         * @description Why a bridge is paused.
         * @enum {string}
         */
        BridgePause: "requested" | "restored";
        /** @description The messages that a bridge has yet to forward, and those that it never will. The counters are totals since its creation. */
        BridgeSourceStatus: {
            /**
             * Format: int64
             * @description Number of messages that the destination has not confirmed, including the ready ones of a source queue.
             */
            unsent: number;
            /**
             * Format: int64
             * @description How many of them are in the buffer.
             */
            buffered: number;
            /**
             * Format: int64
             * @description How long the oldest of them has waited in milliseconds, or null if there is none.
             */
            oldest_age_ms?: number | null;
            /**
             * Format: int64
             * @description What they count against the limit, in bytes. For a queue, this and the limit are the queue's. For a retained topic, it is an estimate.
             */
            bytes: number;
            /**
             * Format: int64
             * @description The limit, in bytes.
             */
            max_bytes: number;
            /**
             * Format: int64
             * @description The milliseconds until messages are rejected or lost at the recent rates: 0 if the buffer is full, and null if it is not filling.
             */
            full_in_ms?: number | null;
            /**
             * Format: int64
             * @description Messages that have left the buffer because the destination has them, or because they came from there.
             */
            forwarded: number;
            /**
             * Format: int64
             * @description Messages that were dropped from the full buffer, purged from it, or removed from the retained topic before they were read.
             */
            dropped: number;
            /**
             * Format: int64
             * @description Publishes that did not enter the buffer, because it was full or its owner lacked the permission.
             */
            skipped: number;
            /**
             * Format: int64
             * @description Messages whose TTL ended in the buffer.
             */
            expired: number;
            /**
             * Format: int64
             * @description Number of messages in the dead-letter queue of the source end.
             */
            dead_letters: number;
        };
        /**
         * @description What a bridge is doing.
         * @enum {string}
         */
        BridgeState: "running" | "waiting" | "paused" | "deleting" | "remote";
        /** @description Where a bridge sends. Without `topic` and `queue`, each message keeps its topic, apart from the prefixes. */
        BridgeTo: {
            /** @description One topic for all messages. It excludes the other fields. */
            topic?: string | null;
            /** @description One queue for all messages. It excludes the other fields. */
            queue?: string | null;
            /** @description Levels to remove from the start of each topic. Every filter must start with them. */
            strip_prefix?: string | null;
            /** @description Levels to put before each topic. */
            prefix?: string | null;
        };
        /** @description What keeps a bridge from forwarding. */
        BridgeWait: {
            /** @description The kind of obstacle. */
            reason: components["schemas"]["BridgeWaitReason"];
            /** @description What has failed, and on which side. It contains no secret. */
            text: string;
        };
        /**
         * @description Why a bridge cannot forward.
         * @enum {string}
         */
        BridgeWaitReason: "starting" | "configuration" | "unreachable" | "login" | "permission" | "missing" | "full" | "quota" | "conflict";
        /** @description A page of bridges. */
        Bridges: {
            /** @description The bridges, in name order. */
            bridges: components["schemas"]["Bridge"][];
            /** @description Whether more follow. Pass the last name as `after` to get them. */
            more: boolean;
        };
        /**
         * @description What happens to a publish while a bridge's buffer is full.
         * @enum {string}
         */
        BufferPolicy: "reject" | "drop-oldest" | "drop-newest";
        /**
         * @description The kind of a presence change.
         * @enum {string}
         */
        Change: "registered" | "online" | "offline" | "moved" | "deregistered";
        /** @description The result of one step of a bulk action. */
        ChangedJobs: {
            /**
             * Format: int64
             * @description Number of jobs that were changed.
             */
            changed: number;
            /**
             * Format: int64
             * @description Number of jobs that are unknown or in another state, that have failed for their dependencies, that are no longer kept, or whose queue is full.
             */
            skipped: number;
            /** @description The `cursor` of the next step, unless the action is complete. */
            next?: string | null;
        };
        /** @description A registered client. */
        Client: {
            /** @description The client's name. */
            name: string;
            /**
             * Format: int64
             * @description The registration id. It changes if the name is deregistered and registered again.
             */
            registration: number;
            /** @description The assigned server: where the client is, or last was, attached. */
            server: string;
            /** @description Whether its consumer is connected: by a native session, a WebSocket or an event stream. */
            online: boolean;
            /**
             * Format: date-time
             * @description When it last attached, detached, sent or acked, in RFC 3339.
             */
            last_seen: string;
            /**
             * Format: int64
             * @description Number of unacked messages in its inbox.
             */
            backlog: number;
            /**
             * Format: int64
             * @description Size of those messages in bytes.
             */
            backlog_bytes: number;
            /**
             * Format: int32
             * @description Number of producers that it has open.
             */
            producers: number;
        };
        /** @description A WebSocket frame from the client. */
        ClientFrame: components["schemas"]["AckFrame"] | components["schemas"]["NackFrame"] | components["schemas"]["SendFrame"];
        /**
         * @description A client's name.
         * @example bob
         */
        ClientName: string;
        /** @description A list of client names. */
        ClientNames: components["schemas"]["ClientName"][];
        /** @description A page of clients. */
        ClientOverview: components["schemas"]["Matches"] & {
            /** @description The clients, in the requested order. */
            items: components["schemas"]["ClientRow"][];
        };
        /** @description A client's activity and inbox. */
        ClientRow: {
            /** @description The client's name. */
            name: string;
            /**
             * Format: int64
             * @description The registration id.
             */
            registration: number;
            /** @description The assigned server: where the client is, or last was, attached. */
            server: string;
            /** @description Whether its consumer is connected. */
            online: boolean;
            /** @description What it is doing. */
            state: components["schemas"]["ClientState"];
            /**
             * Format: date-time
             * @description When it last attached, detached, sent or acked, in RFC 3339.
             */
            last_seen: string;
            /**
             * Format: int64
             * @description Milliseconds since `last_seen`.
             */
            idle_ms: number;
            /**
             * Format: int64
             * @description The recent rate at which messages were accepted from it.
             */
            sent_per_minute: number;
            /**
             * Format: int32
             * @description Number of producers that it has open.
             */
            producers: number;
            /**
             * Format: int64
             * @description Number of messages in its inbox, including those that wait for a retry.
             */
            depth: number;
            /** @description The name of its dead-letter queue. */
            dead_letter_queue: string;
            /**
             * Format: int64
             * @description The depth of that queue. 0 if it does not exist yet, or the caller may not monitor it.
             */
            dead_letters: number;
            /** @description The messages of its inbox. */
            stats: components["schemas"]["Stats"];
        };
        /**
         * @description What a client is doing: `online` if its consumer is connected, else `sending` if it has sent within the last 5 to 10
         *     seconds, else `offline`.
         * @enum {string}
         */
        ClientState: "online" | "sending" | "offline";
        /** @description A page of clients. */
        Clients: {
            /** @description The clients, in name order. */
            clients: components["schemas"]["Client"][];
            /** @description Whether another page follows. */
            more: boolean;
        };
        /** @description The state of the whole cluster, which the responding server has gathered from the others. */
        Cluster: {
            /**
             * @description The verdict on the servers: `healthy`; `degraded` if there is a problem of severity `warning` or higher, except one of a
             *     single namespace, user or queue; `unavailable` if no server accepts sends.
             */
            health: string;
            /** @description The verdict on the work: `healthy`, or `degraded` if a namespace, a user or a queue has a problem of severity `warning`. */
            work_health: string;
            /** @description One sentence about the servers and the work, the worse of the two first. */
            headline: string;
            /** @description Current problems, the most severe first and the muted ones last. */
            problems: components["schemas"]["ClusterProblem"][];
            /** @description The responding server's name. */
            answered_by: string;
            /** @description The cluster id, or null before bootstrap. */
            cluster?: string | null;
            /** @description The leader, or null if there is none or no quorum is reachable. */
            leader?: string | null;
            /**
             * Format: int64
             * @description The highest Raft term that a server reports.
             */
            term: number;
            /**
             * Format: int32
             * @description The cluster's feature level, or null before a server has loaded its state.
             */
            feature_level?: number | null;
            /**
             * Format: int64
             * @description Number of voters.
             */
            voters: number;
            /**
             * Format: int64
             * @description Number of voters that are reachable.
             */
            voters_reachable: number;
            /** @description How many servers should vote: 3 or 5, or null before a server has loaded its state. */
            max_voters?: number | null;
            /**
             * Format: int64
             * @description Number of registered clients.
             */
            clients: number;
            /**
             * Format: int64
             * @description Number of queues in all namespaces, or null before a server has loaded its state.
             */
            queues?: number | null;
            /**
             * Format: int64
             * @description Number of topics in all namespaces, or null before a server has loaded its state.
             */
            topics?: number | null;
            /**
             * Format: int64
             * @description Number of unacked messages in all inboxes and queues.
             */
            backlog: number;
            /**
             * Format: int64
             * @description Their size in bytes, or null before a server has loaded its state.
             */
            backlog_bytes?: number | null;
            /**
             * Format: int64
             * @description How many of them are in queues, or null before a server has loaded its state.
             */
            queue_backlog?: number | null;
            inbox_quota?: components["schemas"]["InboxQuota"] | null;
            object_store?: components["schemas"]["ObjectStoreStatus"] | null;
            /** @description All servers, in name order. */
            servers: components["schemas"]["ClusterServer"][];
            /** @description Up to 100 events that the reachable servers have recorded since they started, newest first. */
            events: components["schemas"]["ClusterEvent"][];
        };
        /** @description The state of a server's disk. */
        ClusterDisk: {
            /** @description Path of the data directory. */
            path: string;
            /** @description `healthy`, `full`, `stalled` or `damaged`. */
            condition: string;
            /** @description What is damaged, if anything. */
            damage?: string | null;
            /**
             * Format: int64
             * @description Free space in bytes.
             */
            free_bytes?: number | null;
            /**
             * Format: int64
             * @description Size of the checkpoint in bytes, including its message segments.
             */
            checkpoint_bytes: number;
            /**
             * Format: int64
             * @description Size of the message segments in bytes.
             */
            segment_bytes: number;
            /**
             * Format: int64
             * @description Bytes of the message segments that are in use.
             */
            segment_live_bytes: number;
            /** @description Damaged data that was moved aside, oldest first. */
            quarantine: components["schemas"]["QuarantinedData"][];
        };
        /** @description Something notable that has happened, such as an election. */
        ClusterEvent: {
            /**
             * Format: int64
             * @description In `/v1/events` only: an id that increases on the responding server, also across its restarts.
             */
            id?: number | null;
            /**
             * Format: date-time
             * @description When the reporting server noticed it, by that server's clock, in RFC 3339.
             */
            time: string;
            /** @description `critical`, `warning` or `info`. */
            severity: string;
            /** @description The kind of event, such as `leader_elected`. Later versions may add codes. */
            code: string;
            /** @description The server concerned, or null for the whole cluster. */
            server?: string | null;
            /** @description The server that noticed it. */
            reported_by: string;
            /** @description What happened, and why. */
            message: string;
        };
        /** @description Something that is wrong now, and what to do about it. */
        ClusterProblem: {
            /** @description How urgent it is: `critical`, `warning` or `info`. */
            severity: string;
            /** @description Identifies the kind of problem, such as `server_unreachable`. Later versions may add codes. */
            code: string;
            /** @description The server concerned, or `null` for the whole cluster. */
            server?: string | null;
            /** @description What is wrong: a short statement, optionally followed by `: ` and details. */
            message: string;
            /** @description What an operator should do, in whole sentences. */
            action: string;
            /** @description The namespace concerned, if it is a problem of work and not of servers. */
            namespace?: string | null;
            /** @description The queue concerned, if the problem is one of a queue. Such a problem can be muted. */
            queue?: string | null;
            /** @description Whether an operator has muted it. Its severity is then `info`. */
            muted?: boolean;
        };
        /** @description A server of the cluster. What only the server itself knows is null if it has not reported. */
        ClusterServer: {
            /** @description The server's name. */
            name: string;
            /** @description The address at which the other servers reach it. */
            address: string;
            /**
             * @description `serving`, `disk_full`, `drained`, `catching_up`, `not_serving`, `starting`, `unreachable`, `not_started`, or `up`
             *     if it is running but has not reported.
             */
            state: string;
            /** @description `leader`, `follower`, `candidate`, `non_voter`, `joining`, `bootstrapping`, `starting` or `stopping`. */
            role?: string | null;
            /** @description Whether the responding server or the leader is in contact with it. */
            reachable: boolean;
            /** @description Whether it is a voter. */
            voter: boolean;
            /** @description Its `--zone`, or null. */
            zone?: string | null;
            /** @description Whether an operator has drained it. */
            drained: boolean;
            /** @description What lowers its rank for leading and serving. The worst is last. */
            impairments: components["schemas"]["Impairment"][];
            /** @description The worst impairment in words, such as `its disk is full`. */
            reason?: string | null;
            /** @description Whether it serves clients and accepts sends. */
            ready?: boolean | null;
            /** @description Its software version. */
            version?: string | null;
            /**
             * Format: int32
             * @description The highest feature level that it supports.
             */
            supported_feature_level?: number | null;
            /**
             * Format: int64
             * @description Milliseconds since it started.
             */
            uptime_ms?: number | null;
            /**
             * Format: date-time
             * @description For an unreachable server, when another last heard from it, in RFC 3339.
             */
            last_seen?: string | null;
            /**
             * Format: int64
             * @description How many log entries it is behind the leader. Null if that is unknown, as for an unreachable server.
             */
            lag?: number | null;
            /**
             * Format: int64
             * @description Milliseconds by which its wall clock is ahead of the cluster's; negative if behind.
             */
            clock_skew_ms?: number | null;
            /**
             * Format: int64
             * @description Number of its native sessions.
             */
            sessions?: number | null;
            /** @description The leader that it is in contact with. */
            leader?: string | null;
            /**
             * Format: int64
             * @description Its Raft term.
             */
            term?: number | null;
            /**
             * Format: int64
             * @description The Raft id of its disk, which changes when the disk is replaced.
             */
            replica_id?: number | null;
            /**
             * Format: int64
             * @description Index of the last entry in its log.
             */
            last_index?: number | null;
            /**
             * Format: int64
             * @description Index of the last entry that it knows to be committed.
             */
            committed_index?: number | null;
            /**
             * Format: int64
             * @description Index of the last entry that it has applied.
             */
            applied_index?: number | null;
            /**
             * Format: int64
             * @description Index covered by its last checkpoint.
             */
            checkpoint_index?: number | null;
            /**
             * Format: int64
             * @description Size of its WAL in bytes.
             */
            log_bytes?: number | null;
            /** @description The digest of its state in hexadecimal, if requested. Equal on servers with the same `applied_index`. */
            digest?: string | null;
            /**
             * Format: int64
             * @description The last log index at which a majority of the voters had the same effect hash. Null until they have compared one.
             */
            verified_index?: number | null;
            memory?: components["schemas"]["Memory"] | null;
            disk?: components["schemas"]["ClusterDisk"] | null;
        };
        /** @description A delivery receipt held by a producer. */
        CollectedReceipt: {
            /**
             * Format: int64
             * @description The receipt's index among the producer's receipts, from 1. Pass it as `collected`.
             */
            index: number;
            /**
             * Format: int64
             * @description The sequence of the message.
             */
            sequence: number;
            /** @description What happened to the message. */
            outcome: components["schemas"]["DeliveryOutcome"];
        };
        /** @description A producer's delivery receipts. */
        CollectedReceipts: {
            /** @description The receipts not yet collected, in index order. */
            receipts: components["schemas"]["CollectedReceipt"][];
        };
        /**
         * @description A request to advance a cursor.
         * @example {
         *       "epoch": 196608,
         *       "up_to": 1
         *     }
         */
        CommitRequest: {
            /**
             * Format: int64
             * @description The epoch under which the cursor was opened.
             */
            epoch: number;
            /**
             * Format: int64
             * @description The consumer has processed all offsets up to and including this one.
             */
            up_to: number;
            /** @description Whether the consumer is done, so that the cursor no longer reports one. */
            close?: boolean;
            /** @description The sender of the results: a registered client. Defaults to `anonymous`. */
            from?: string | null;
            /** @description Messages to send atomically with the commit. Together they may be as large as one message. */
            send?: components["schemas"]["Part"][];
        };
        /**
         * @description The kind of consumer attached to an inbox.
         * @enum {string}
         */
        ConsumerKind: "none" | "session" | "http";
        /** @description What a queue's consumer says about itself, so that an operator can find its process. The cluster does not verify it. */
        ConsumerLabel: {
            /** @description The name that its application has given it. */
            name?: string | null;
            /** @description The host name of its machine. */
            host?: string | null;
            /**
             * Format: int32
             * @description The id of its process.
             */
            pid?: number | null;
        };
        /** @description A server's counters since it started. */
        Counters: {
            /**
             * Format: int64
             * @description Uptime in milliseconds.
             */
            uptime_ms: number;
            /**
             * Format: int64
             * @description Sends received by this server and accepted.
             */
            accepted: number;
            /**
             * Format: int64
             * @description Sends received by this server and rejected.
             */
            rejected: number;
            /**
             * Format: int64
             * @description Messages delivered to consumers.
             */
            delivered: number;
            /**
             * Format: int64
             * @description Messages acked by consumers attached to this server.
             */
            acked: number;
            /**
             * Format: int64
             * @description Completed elections observed.
             */
            elections: number;
            /** @description Open connections, including those from other servers. */
            connections: number;
            /**
             * Format: int64
             * @description Bytes received on inbound connections.
             */
            received_bytes: number;
            /**
             * Format: int64
             * @description Bytes sent on inbound connections.
             */
            sent_bytes: number;
        };
        /** @description A request to create a namespace. */
        CreateNamespaceRequest: {
            /**
             * @description The namespace's name.
             * @example shop
             */
            name: string;
            quotas?: components["schemas"]["NamespaceQuotaChanges"];
        };
        /** @description A request to create a role. */
        CreateRoleRequest: {
            /**
             * @description The role's name.
             * @example worker
             */
            name: string;
            /** @description Its permissions. */
            permissions?: components["schemas"]["PermissionText"][];
        };
        /** @description A request to create an API token. */
        CreateTokenRequest: {
            /**
             * @description The user that it authenticates. Defaults to the caller.
             * @example alice
             */
            user?: string | null;
            /**
             * @description A note on what it is for, of at most 255 bytes.
             * @example billing service
             */
            description?: string;
            /**
             * Format: date-time
             * @description When it stops being accepted, in RFC 3339. By default it does not expire.
             */
            expires_at?: string | null;
        };
        /** @description A request to create a topic. */
        CreateTopicRequest: {
            /**
             * @description The topic's name: up to 128 levels separated by `.`. A level may be empty. Write `.`, `*` and `>` within a level
             *     as `%2E`, `%2A` and `%3E`.
             * @example orders.new
             */
            name: string;
        };
        /** @description The result of creating a topic. */
        CreateTopicResponse: {
            /** @description The topic's name. */
            name: string;
            /** @description False if the topic already existed. */
            created: boolean;
        };
        /** @description A request to create a user. */
        CreateUserRequest: {
            /**
             * @description The user's name.
             * @example alice
             */
            name: string;
            /** @description Its roles, which must exist. Without any, it may do nothing. */
            roles?: components["schemas"]["RoleName"][];
            /** @description The hash of its password, from a Mosquitto password file: `$6$…`, `$7$…` or `$argon2id$…`. */
            password_hash?: string | null;
        };
        /** @description A new API token. */
        CreatedToken: {
            /** @description The secret, for `Authorization: Bearer`. The cluster stores only its hash, and cannot show it again. */
            token: string;
            /** @description The id by which to revoke it. It is not secret. */
            id: string;
            /** @description The user that it authenticates. */
            user: string;
            /**
             * Format: date-time
             * @description When it stops being accepted, in RFC 3339. Absent if it does not expire.
             */
            expires_at?: string | null;
        };
        /** @description A named cursor of a retained topic. */
        Cursor: {
            /** @description The cursor's name. */
            name: string;
            /**
             * Format: int64
             * @description Its consumers have processed the offsets up to and including this one.
             */
            committed: number;
            /** @description The same place as a bookmark. */
            bookmark: string;
            /**
             * Format: int64
             * @description Number of retained messages after it, or an upper bound if some were replaced or have expired.
             */
            lag: number;
            /**
             * Format: int64
             * @description Number of offsets after it that retention has already removed.
             */
            missed: number;
            /**
             * Format: int64
             * @description Milliseconds since it was last opened, moved or committed.
             */
            idle_ms: number;
            /** @description The messages after it. `acked` counts the messages that commits have passed. */
            stats: components["schemas"]["Stats"];
        };
        /** @description A page of cursors. */
        Cursors: {
            /** @description The cursors, in name order. */
            cursors: components["schemas"]["Cursor"][];
            /** @description Whether another page follows. */
            more: boolean;
        };
        /** @description Where a dead-lettered message came from, and why. */
        DeadLetter: {
            /** @description The queue or the client in which the message failed. */
            origin: components["schemas"]["Destination"];
            /**
             * Format: int32
             * @description Number of attempts that failed there.
             */
            attempts: number;
            /** @description Why the last attempt failed, if known. */
            error?: string | null;
            /**
             * Format: date-time
             * @description When the message was dead-lettered, in RFC 3339.
             */
            at: string;
        };
        /** @description How often a message was dead-lettered to an exchange from one queue, for one reason. AMQP has this in `x-death`. */
        Death: {
            /** @description The queue. */
            queue: string;
            /** @description `rejected`, `expired`, `maxlen` or `delivery_limit`. */
            reason: string;
            /**
             * Format: int64
             * @description How often.
             */
            count: number;
            /**
             * Format: date-time
             * @description When it first happened, in RFC 3339.
             */
            at: string;
            /** @description The exchange through which the message had arrived then. Empty for the default exchange. */
            exchange: string;
            /** @description Its routing key then. */
            routing_key: string;
        };
        /** @description A key under which a new job replaces one that has not started. The message's `delay_ms` is the quiet period. */
        DebounceRequest: {
            /** @description The key, of any length. Only its hash is stored. */
            key: string;
            /**
             * Format: int64
             * @description The job is due at the latest this many milliseconds after the first one of its series was sent. At least `delay_ms`.
             *     Defaults to ten times that, or a minute if that is longer.
             */
            max_wait_ms?: number | null;
        };
        /** @description The result of a step of a declaration. */
        Declared: {
            /** @description Whether a newer release has kept some or all of it from taking effect. */
            superseded: boolean;
            /**
             * Format: int64
             * @description Number of omitted schedules that the end of the declaration has paused.
             */
            paused: number;
        };
        /** @description A delayed message that is not due yet. */
        DelayedMessage: {
            /**
             * Format: int64
             * @description The id by which to cancel it.
             */
            id: number;
            /** @description Its destination. A message for several clients is listed once for each. */
            to: components["schemas"]["Destination"];
            /**
             * Format: date-time
             * @description When it is due, in RFC 3339.
             */
            deliver_at: string;
            /** @description Whether it is due, but its sender lacks the permission for it. `deliver_at` is then the end of the year 9999. */
            suspended: boolean;
            /** @description The message. Its offset is 0. */
            message: components["schemas"]["Delivery"];
        };
        /** @description A page of delayed messages. */
        DelayedMessages: {
            /** @description The messages, by destination and then in the order in which they were accepted. */
            delayed: components["schemas"]["DelayedMessage"][];
            /** @description The `after` of the next page, if there is one. */
            next?: string | null;
        };
        /** @description The result of deleting objects. */
        DeletedObjects: {
            /**
             * Format: int64
             * @description Number of objects that were deleted.
             */
            removed: number;
        };
        /** @description A message in an inbox, a queue or a retained topic. */
        Delivery: {
            /**
             * Format: int64
             * @description Its offset there.
             */
            offset: number;
            /**
             * Format: int64
             * @description The cluster-wide message id. In a queue it is the id of the job.
             */
            message_id: number;
            /** @description The sender's name. */
            from: string;
            /** @description The exact payload, if it is valid UTF-8. */
            payload?: string | null;
            /**
             * @description The payload again as a JSON value, as the sender wrote it. Present if the content type is JSON, and the payload
             *     is valid JSON with at most 64 levels.
             */
            payload_json?: unknown;
            /** @description The payload in base64, if it is not valid UTF-8. */
            payload_base64?: string | null;
            /** @description Its headers. If a native client repeated a name, the values are separated by commas. */
            headers: {
                [key: string]: string;
            };
            /** @description Its key, which is the value of its `message-key` header. */
            key?: string | null;
            /** @description Its group, which is the value of its `message-group` header. */
            group?: string | null;
            /**
             * Format: int32
             * @description Its priority.
             */
            priority: number;
            /**
             * Format: date-time
             * @description When the cluster accepted it, in RFC 3339.
             */
            timestamp: string;
            /**
             * Format: int64
             * @description The id of the producer that sent it.
             */
            producer: number;
            /**
             * Format: int64
             * @description Its sequence in that producer.
             */
            sequence: number;
            /** @description Whether an earlier consumer may have received it. */
            redelivered: boolean;
            /**
             * Format: int32
             * @description Which delivery of the message this is, counting from 1.
             */
            delivery_count: number;
            /**
             * Format: int32
             * @description Which attempt this is in its current inbox or queue, counting from 1. A release is not an attempt.
             */
            attempt: number;
            /** @description Why the previous attempt failed, if known. */
            last_error?: string | null;
            /**
             * @description Whether consumers have repeatedly died, or let the lease expire, while they worked on the message. A queue leases such a
             *     suspect only with other suspects, and a worker should run nothing else beside them.
             */
            suspect: boolean;
            /**
             * Format: int64
             * @description Number of publishes that its inbox or queue has missed just before or after it, if any. Each is counted in one message, which
             *     repeats the number if it is redelivered.
             */
            missed?: number | null;
            dead_letter?: components["schemas"]["DeadLetter"] | null;
            /** @description Where and why it was dead-lettered to an exchange, most recent first. */
            deaths?: components["schemas"]["Death"][] | null;
            /**
             * Format: int64
             * @description Milliseconds left until it expires, if it has a TTL or is a request.
             */
            ttl_ms?: number | null;
            /** @description The topic it was published to, if any. */
            topic?: string | null;
            receipt?: components["schemas"]["DeliveryReceipt"] | null;
        };
        /** @description What happened to the copies of a message. */
        DeliveryOutcome: {
            /**
             * Format: int32
             * @description Copies that were acked.
             */
            acked: number;
            /**
             * Format: int32
             * @description Copies whose TTL expired.
             */
            expired: number;
            /**
             * Format: int32
             * @description Copies discarded because the recipient was deregistered or the queue deleted.
             */
            ended: number;
            /**
             * Format: int32
             * @description Copies that were dropped by `drop-oldest`, purged, deleted, redriven or cancelled.
             */
            dropped: number;
            /**
             * Format: int32
             * @description Copies that were moved to a dead-letter queue.
             */
            dead_lettered: number;
            /** @description Whether every copy was acked. */
            delivered: boolean;
        };
        /** @description A delivery receipt that arrived in the sender's inbox. */
        DeliveryReceipt: {
            /**
             * Format: int64
             * @description The producer that sent the message.
             */
            producer: number;
            /**
             * Format: int64
             * @description The sequence of the message.
             */
            sequence: number;
            /** @description What happened to the message. */
            outcome: components["schemas"]["DeliveryOutcome"];
        };
        /** @description A page of the jobs that another waits for. */
        Dependencies: {
            /** @description The dependencies, by position. */
            dependencies: components["schemas"]["Dependency"][];
            /** @description Whether another page follows. */
            more: boolean;
        };
        /** @description A job that another waits for. */
        Dependency: {
            /**
             * Format: int32
             * @description Its place among the dependencies, from 0.
             */
            position: number;
            /** @description Its queue, unless that was deleted. */
            queue?: string | null;
            /**
             * Format: int64
             * @description Its id.
             */
            id: number;
            /** @description Its task, if it has one. */
            task?: string | null;
            /** @description Where it is, or how it ended. */
            state: components["schemas"]["JobState"];
            /** @description The first 256 bytes of its last error, unless it is acked. */
            error?: string | null;
            /** @description The exact result, if there is one and it is valid UTF-8. */
            result?: string | null;
            /** @description The result again as a JSON value, if it is valid JSON with at most 64 levels. */
            result_json?: unknown;
            /** @description The result in base64, if it is not valid UTF-8. */
            result_base64?: string | null;
            wait?: components["schemas"]["WaitProgress"] | null;
        };
        /**
         * @description Where a message goes.
         *
         *     * `"bob"`: one client.
         *     * `["bob", "carol"]`: several clients. Either all receive the message or none does. Duplicates are ignored.
         *     * `{"topic": "orders.new"}`: the inboxes and queues that subscribe to the topic, which need not exist.
         *     * `{"queue": "jobs"}`: a queue.
         *     * `{"all": "clients"}`: every registered client, including the sender.
         */
        Destination: components["schemas"]["ClientName"] | components["schemas"]["ClientNames"] | components["schemas"]["ToTopic"] | components["schemas"]["ToQueue"] | components["schemas"]["ToAll"];
        /** @description Ends the consumer. It is answered by `detached`, and the server then closes the connection. */
        DetachFrame: {
            /** @description The kind of frame. */
            type: string;
            /** @description Any JSON value up to 1 KiB, which the response repeats. */
            id?: unknown;
            /**
             * Format: int64
             * @description The highest tag that a handler has been given. The unsettled leases up to it count an attempt.
             */
            started?: number | null;
        };
        /** @description The state of a server's disk. */
        Disk: {
            /** @description `healthy`, `full`, `stalled` or `damaged`. */
            condition: string;
            /**
             * Format: int64
             * @description Free space in bytes.
             */
            free_bytes?: number | null;
            /**
             * Format: int64
             * @description Size of the checkpoint in bytes, including its message segments.
             */
            checkpoint_bytes: number;
            /**
             * Format: int64
             * @description Size of the message segments in bytes.
             */
            segment_bytes: number;
            /**
             * Format: int64
             * @description Bytes of the message segments that are in use.
             */
            segment_live_bytes: number;
            /** @description Number of quarantined copies of damaged data on the disk. */
            quarantined: number;
        };
        /** @description What a publish would do now. It names only what the caller may monitor, and cuts names and keys to 255 bytes. */
        DryRun: {
            /** @description One sentence about the outcome. */
            summary: string;
            /** @description The `code` of the error with which the publish would be rejected. No target would get the message then. */
            rejection: string | null;
            /** @description Whether the message has no target at all, not even a hidden one. */
            unroutable: boolean;
            /** @description The first 100 targets. Those that would not take the message come first. */
            targets: components["schemas"]["DryRunTarget"][];
            /**
             * Format: int32
             * @description Number of further targets that the caller may monitor.
             */
            more_targets: number;
            /**
             * Format: int32
             * @description Number of targets that the caller may not monitor, or null if the caller may not publish.
             */
            hidden_targets: number | null;
            /** @description The first 100 routes that match. */
            routes: components["schemas"]["DryRunRoute"][];
            /** @description The 10 routes that are nearest to matching, the nearest first. */
            misses: components["schemas"]["DryRunRoute"][];
        };
        /**
         * @description What would happen to the copy for one target.
         * @enum {string}
         */
        DryRunOutcome: "blocks_publisher" | "skipped_full" | "skipped_share" | "suspended" | "dead_lettered" | "delivered" | "retained";
        /** @description Where a route leads. */
        DryRunPlace: {
            /** @description Its kind. */
            kind: components["schemas"]["DryRunPlaceKind"];
            /** @description Its name. That of the default exchange is empty. */
            name: string;
        };
        /**
         * @description The kind of a `DryRunPlace`.
         * @enum {string}
         */
        DryRunPlaceKind: "queue" | "inbox" | "topic" | "exchange";
        /**
         * @description A message that is routed but not published. Give either `topic` or `exchange`.
         * @example {
         *       "topic": "orders.eu"
         *     }
         */
        DryRunRequest: {
            /** @description The topic, which need not exist. */
            topic?: string | null;
            /** @description The exchange. */
            exchange?: string | null;
            /** @description The routing key for an exchange, of at most 255 bytes. Empty by default. */
            routing_key?: string | null;
            /** @description The message's headers. */
            headers?: {
                [key: string]: string;
            } | null;
            /**
             * Format: int32
             * @description The size of the payload, in bytes. Defaults to 0.
             */
            payload_bytes?: number | null;
        };
        /** @description A subscription, a binding or another way in which a message is passed on. */
        DryRunRoute: {
            /** @description Its kind. */
            kind: components["schemas"]["DryRunRouteKind"];
            /** @description The exchange at which it starts, or null if it starts at the topic. */
            exchange: string | null;
            /** @description The key of a binding, or the filter of a subscription or a retained topic. */
            key: string;
            /** @description Where it leads. */
            to: components["schemas"]["DryRunPlace"];
            /** @description What it would do. */
            status: components["schemas"]["DryRunStatus"];
            /** @description The arguments of a binding that the message's headers do not match. */
            unmatched: {
                [key: string]: unknown;
            };
            /** @description Names the route for a person. */
            title: string;
            /** @description Describes the status for a person. */
            text: string;
        };
        /**
         * @description The kind of a `DryRunRoute`.
         * @enum {string}
         */
        DryRunRouteKind: "crossing" | "alternate" | "binding" | "subscription" | "retention";
        /**
         * @description What a route would do with the message.
         * @enum {string}
         */
        DryRunStatus: "followed" | "no_such_exchange" | "offline" | "unreadable" | "system_topic" | "suspended" | "crossing_off" | "crossing_denied" | "key_mismatch" | "pattern_mismatch" | "header_mismatch";
        /** @description An inbox, a queue or a retained topic that a publish would reach. */
        DryRunTarget: {
            /** @description The target. */
            place: components["schemas"]["DryRunPlace"];
            /** @description What would happen to its copy. */
            outcome: components["schemas"]["DryRunOutcome"];
            /** @description Whether it is an offline MQTT session, or a shared subscription whose members are all offline. */
            offline: boolean;
            /** @description Describes the outcome for a person. */
            text: string;
        };
        /** @description A histogram of durations. */
        Durations: {
            /**
             * Format: int64
             * @description Their number.
             */
            count: number;
            /**
             * Format: int64
             * @description Their sum in milliseconds.
             */
            sum_ms: number;
            /**
             * Format: int64
             * @description Their mean in milliseconds, if there are any.
             */
            mean_ms?: number | null;
            /** @description The number in each bucket. They are not cumulative. */
            buckets: number[];
        };
        /** @description An exchange, which routes messages to queues. */
        Exchange: {
            /** @description Its name. */
            name: string;
            /** @description How it routes. */
            type: components["schemas"]["ExchangeKind"];
            /** @description The flag that AMQP clients must declare. The exchange is durable either way. */
            durable: boolean;
            /** @description Whether it is deleted with its last binding. */
            auto_delete: boolean;
            /** @description Whether only other exchanges may pass messages to it. */
            internal: boolean;
            /** @description The exchange that routes the messages which match no binding. */
            alternate?: string | null;
            /** @description The user who has declared it. */
            owner?: string | null;
            /**
             * Format: int64
             * @description Number of bindings of which it is the source.
             */
            bindings: number;
            /**
             * Format: int64
             * @description Number of messages that were published or dead-lettered to it.
             */
            published: number;
            /**
             * Format: int64
             * @description Number of those that matched no queue.
             */
            unroutable: number;
            /** @description Whether it delays the messages that have the header `x-delay`. */
            delayed: boolean;
            /**
             * Format: int64
             * @description Number of messages that wait in it for their delay.
             */
            delayed_messages: number;
            /** @description The name of the policy that applies to it. */
            policy?: string | null;
            /** @description The alternate exchange that this policy gives it, unless it was declared with one. */
            policy_alternate?: string | null;
        };
        /**
         * @description How an exchange selects bindings for a message.
         * @enum {string}
         */
        ExchangeKind: "direct" | "fanout" | "topic" | "headers";
        /**
         * @description The properties of an exchange.
         * @example {
         *       "type": "topic"
         *     }
         */
        ExchangeRequest: {
            /** @description How it routes. */
            type: components["schemas"]["ExchangeKind"];
            /** @description The flag that AMQP clients must declare. Defaults to true. The exchange is durable either way. */
            durable?: boolean | null;
            /** @description Whether it is deleted with its last binding. */
            auto_delete?: boolean | null;
            /** @description Whether only other exchanges may pass messages to it. */
            internal?: boolean | null;
            /** @description The exchange that routes the messages which match no binding. */
            alternate?: string | null;
            /** @description Whether a message with the header `x-delay` is routed only after that many milliseconds, as by RabbitMQ's `x-delayed-message`. */
            delayed?: boolean | null;
        };
        /** @description A page of exchanges. */
        Exchanges: {
            /** @description The exchanges, in name order. */
            exchanges: components["schemas"]["Exchange"][];
            /** @description Whether more follow. */
            more: boolean;
        };
        /** @description The messages that have one cause. */
        ExplainedWait: {
            reason?: components["schemas"]["WaitReason"] | null;
            /**
             * Format: int64
             * @description Their number.
             */
            messages: number;
            /**
             * @description The first step has their cause, with one of them as an example where that helps. Each further step explains what the one
             *     before it waits for, and the last is the root. The middle of a long chain is left out.
             */
            steps: components["schemas"]["WaitStep"][];
            /** @description What ends the wait at its root, the best first. Empty if there is nothing to do. */
            advice: components["schemas"]["Advice"][];
        };
        /** @description Why the messages of a queue or an inbox wait, or why one job does. */
        Explanation: {
            /** @description One item for each cause that some message has, including that of the running jobs. For a job, there is exactly one. */
            waits: components["schemas"]["ExplainedWait"][];
            /**
             * @description Whether the queue has more blocked or delayed jobs than one request examines. The total is still exact, but the jobs that
             *     were not examined count for the most likely cause.
             */
            is_estimate: boolean;
        };
        /**
         * @description A request to extend a lease.
         * @example {
         *       "lease_ms": 60000
         *     }
         */
        ExtendRequest: {
            /**
             * Format: int64
             * @description The new deadline, in milliseconds from now. Defaults to the duration with which the message was received.
             */
            lease_ms?: number | null;
        };
        /**
         * @description The end of a declaration.
         * @example {
         *       "complete": true
         *     }
         */
        FinishDeclarationRequest: {
            /** @description Whether the release has declared all schedules of its named application, so that the others are paused. */
            complete: boolean;
        };
        /** @description The jobs with one id. There are several if a publish has reached several queues. */
        FoundJobs: {
            /** @description The first 500 queues that have the job, in name order. */
            queues: string[];
            /** @description The job in the first of these queues: 1 to 8 of them, depending on its size. */
            jobs: components["schemas"]["Job"][];
            /** @description Whether `queues` has more entries than `jobs`. */
            more: boolean;
        };
        /**
         * @description A request to hand over the objects of a user.
         * @example {
         *       "to": "billing"
         *     }
         */
        HandOverRequest: {
            /** @description The user who takes them. */
            to: string;
        };
        /** @description The result of a hand-over. */
        HandedOver: {
            /**
             * Format: int64
             * @description Number of objects.
             */
            objects: number;
        };
        /** @description Rates, backlog and latency over time. */
        History: {
            /**
             * Format: int64
             * @description The length of an interval, in milliseconds.
             */
            interval_ms: number;
            /** @description The end of each interval in Unix milliseconds, oldest first. */
            times: number[];
            /** @description One value per interval in each series. */
            series: components["schemas"]["HistorySeries"];
        };
        /** @description The series of a history. A null is an interval about which nothing is known. */
        HistorySeries: {
            /** @description Messages that were accepted from producers, or from the client. 0 for a queue or a topic. */
            sent_per_second: (number | null)[];
            /** @description Messages that came into inboxes and queues, one per copy, or that were published to the topic. */
            received_per_second: (number | null)[];
            /** @description Messages that were acked. */
            acked_per_second: (number | null)[];
            /** @description Messages that were moved to a dead-letter queue. */
            dead_lettered_per_second: (number | null)[];
            /** @description Messages that expired. */
            expired_per_second: (number | null)[];
            /** @description Messages that were dropped or skipped because of a size limit. */
            dropped_per_second: (number | null)[];
            /** @description Number of messages in the backlog at the end of the interval. */
            backlog: (number | null)[];
            /** @description The median latency of publish acks on all servers, in milliseconds. Also null if there were no new messages. */
            latency_p50_ms: (number | null)[];
            /** @description The 99th percentile of that latency. */
            latency_p99_ms: (number | null)[];
        };
        /** @description Who a caller is. */
        Identity: {
            /** @description The user, or `null` if authentication is off. */
            user: string | null;
            /** @description The namespace that the caller acts in. */
            namespace: string;
            /** @description The user's roles. */
            roles: string[];
            /** @description The permissions of those roles, with the user's name filled in. */
            permissions: string[];
            /** @description Whether the caller may read the status and the metrics of the servers. */
            monitors_cluster: boolean;
            /** @description Whether the caller may administer servers, backups and all namespaces. */
            administers_cluster: boolean;
        };
        /**
         * @description Something that makes a server less suited to lead or to serve clients. Each variant is worse than all those before
         *     it together.
         * @enum {string}
         */
        Impairment: "drained" | "removed" | "damaged" | "disk_full" | "deposed" | "poor_link_to_leader" | "poor_links" | "out_of_space" | "disk_slow" | "no_quorum" | "behind" | "no_leader" | "disk_stalled" | "halted" | "stopping" | "learner" | "unreachable";
        /** @description An inbox's state and a page of its backlog. */
        Inbox: {
            /** @description The client's name. */
            client: string;
            /**
             * Format: int64
             * @description The client's registration id.
             */
            registration: number;
            /**
             * Format: int64
             * @description The epoch of the latest consumer, or 0 if none has attached yet.
             */
            epoch: number;
            /** @description The kind of consumer attached. */
            consumer: components["schemas"]["ConsumerKind"];
            /**
             * Format: int64
             * @description The ack floor: every offset up to this one is acked.
             */
            acked: number;
            /**
             * Format: int64
             * @description Number of unacked messages after the offset `after`.
             */
            backlog: number;
            /**
             * Format: int64
             * @description How many of them, from the first, are within the prefetch window of the consumer. The others are ready.
             */
            in_flight: number;
            /** @description A page of those messages, in offset order. */
            messages: components["schemas"]["Delivery"][];
            ack?: components["schemas"]["AckRequest"] | null;
        };
        /** @description An inbox's settings and statistics. */
        InboxDetails: {
            /**
             * Format: int64
             * @description The registration of the inbox's client.
             */
            registration: number;
            /** @description The inbox's settings. */
            settings: components["schemas"]["InboxSettings"];
            /**
             * Format: int64
             * @description Number of acked messages that it retains.
             */
            retained: number;
            /** @description The inbox's retry policy. */
            retry: components["schemas"]["RetryPolicy"];
            /** @description The name of its dead-letter queue, which may not exist yet. */
            dead_letter_queue: string;
            /** @description Its messages. */
            stats: components["schemas"]["Stats"];
        };
        /** @description The part of the cluster's quotas that limits an inbox. */
        InboxQuota: {
            /**
             * Format: int64
             * @description Maximum size in bytes of the pending messages of an inbox that has no limit of its own. At least 1. Each message
             *     counts 256 bytes more than its content.
             */
            max_bytes: number;
            /**
             * Format: int64
             * @description Maximum number of pending messages per inbox, if there is one. At least 1.
             */
            max_messages?: number | null;
        };
        /** @description An inbox's size limit, overflow policy and retention, chosen by its owner. */
        InboxSettings: {
            /** @description What happens when the inbox is full. */
            overflow: components["schemas"]["Overflow"];
            /**
             * Format: int32
             * @description Number of acked messages to retain, highest offsets first; at most 100,000. Retained messages do not count
             *     against the inbox's quotas, but their total size is separately capped at the same byte limit.
             */
            retain_messages: number;
            /**
             * Format: int64
             * @description How long to retain a message after its ack, in milliseconds. 0 means no time limit.
             */
            retain_ms: number;
            /**
             * Format: int64
             * @description Maximum size of the pending messages in bytes, or `null` for the cluster's quota. Each message counts 256 bytes
             *     more than its content. An inbox that drops its oldest messages shrinks to a lowered limit at once.
             */
            max_bytes?: number | null;
        };
        /**
         * @description New settings for an inbox. Omitted fields are reset to their defaults: the cluster's quota, reject, and
         *     retain nothing.
         * @example {
         *       "overflow": "drop-oldest",
         *       "retain_messages": 100
         *     }
         */
        InboxSettingsRequest: {
            overflow?: components["schemas"]["Overflow"] | null;
            /**
             * Format: int64
             * @description Maximum number of acked messages to retain.
             */
            retain_messages?: number | null;
            /**
             * Format: int64
             * @description How long to retain a message after its ack, in milliseconds. 0 means no time limit.
             */
            retain_ms?: number | null;
            /**
             * Format: int64
             * @description Maximum size of the pending messages in bytes. Each message counts 256 bytes more than its content.
             */
            max_bytes?: number | null;
        };
        /** @description An inbox's settings. */
        InboxSettingsResponse: {
            /** @description What the inbox does when it is full. */
            overflow: components["schemas"]["Overflow"];
            /**
             * Format: int32
             * @description Maximum number of acked messages retained.
             */
            retain_messages: number;
            /**
             * Format: int64
             * @description How long a message is retained after its ack, in milliseconds. 0 means no time limit.
             */
            retain_ms: number;
            /**
             * Format: int64
             * @description Maximum size of the pending messages in bytes, or null if the cluster's quota applies.
             */
            max_bytes?: number | null;
            /**
             * Format: int64
             * @description Number of messages currently retained.
             */
            retained: number;
        };
        /** @description What a queue knows of one job. Its details are the task, the payload, the history and the relations to other jobs. */
        Job: {
            /**
             * Format: int64
             * @description The job's id.
             */
            id: number;
            /** @description Where it is, or how it ended. */
            state: components["schemas"]["JobState"];
            /** @description Whether it has left the queue. */
            ended: boolean;
            /**
             * Format: int32
             * @description Number of attempts that have failed.
             */
            attempts: number;
            /** @description Why the last delivery failed, if known. An ended job has the first 256 bytes, and the dead-letter queue all of it. */
            error?: string | null;
            /** @description What a consumer last reported, until the job ends. */
            progress?: string | null;
            /**
             * Format: date-time
             * @description When a delayed or retrying job becomes ready, in RFC 3339.
             */
            due?: string | null;
            /**
             * Format: int64
             * @description The id of the consumer that holds the job while it is in flight.
             */
            consumer?: number | null;
            /**
             * Format: date-time
             * @description When it ended, in RFC 3339, unless it is forgotten.
             */
            ended_at?: string | null;
            /** @description The exact result, if there is one and it is valid UTF-8. */
            result?: string | null;
            /** @description The result again as a JSON value, if it is valid JSON with at most 64 levels. */
            result_json?: unknown;
            /** @description The result in base64, if it is not valid UTF-8. */
            result_base64?: string | null;
            /** @description The queue that it was sent to. */
            queue?: string | null;
            /** @description The value of its `task` header. */
            task?: string | null;
            /** @description The first 64 KiB of its payload, if they are valid UTF-8. A listing and the record of an ended job have 1 KiB. */
            payload?: string | null;
            /** @description The payload again as a JSON value, if it is complete and valid JSON with at most 64 levels. */
            payload_json?: unknown;
            /** @description The start of its payload in base64, if that is not valid UTF-8. */
            payload_base64?: string | null;
            /**
             * Format: int32
             * @description The size of the whole payload, in bytes.
             */
            payload_bytes?: number | null;
            /** @description Whether some of the payload is left out. All of it is, unless the caller has sent the job or may consume the queue. */
            payload_truncated?: boolean | null;
            /**
             * Format: date-time
             * @description When it was sent, in RFC 3339.
             */
            sent_at?: string | null;
            /** @description The worker of its last attempt. */
            worker?: string | null;
            /** @description Its last 10 failed attempts from the oldest, and then the running or acked one. */
            history?: components["schemas"]["Attempt"][] | null;
            wait?: components["schemas"]["WaitProgress"] | null;
            /** @description The first 100 jobs that depend on it, as far as the caller may use their queues. */
            dependents?: components["schemas"]["JobRef"][] | null;
            /**
             * Format: int64
             * @description The debounced job for which it was cancelled.
             */
            replaced_by?: number | null;
            reason?: components["schemas"]["WaitReason"] | null;
            cause?: components["schemas"]["WaitCause"] | null;
            /**
             * Format: int32
             * @description Its priority. This and the next three are missing if its queue has only a record of the job.
             */
            priority?: number | null;
            /** @description The first 256 bytes of its group. */
            group?: string | null;
            /** @description The first 256 bytes of its ordering key. */
            key?: string | null;
            /** @description The hash of its unique key in hexadecimal, while it holds or waits for that key. The cluster does not store the key itself. */
            unique_key?: string | null;
            /**
             * Format: date-time
             * @description Until when it can be retried, in RFC 3339, if it is cancelled and its queue keeps it.
             */
            retry_until?: string | null;
            /**
             * Format: int32
             * @description How many other jobs a cancel would end too, or a retry would bring back if it is cancelled. It counts up to 1000, in the queues
             *     that the caller may use. Missing if there are none, and in a listing.
             */
            affected?: number | null;
        };
        /**
         * @description What to do with jobs.
         * @enum {string}
         */
        JobAction: "retry" | "cancel" | "delete" | "run_now" | "requeue";
        /**
         * @description One step of a bulk action. Give either `filter` or `jobs`.
         * @example {
         *       "action": "retry",
         *       "filter": {
         *         "task": "send_receipt"
         *       }
         *     }
         */
        JobActionRequest: {
            /** @description What to do. */
            action: components["schemas"]["JobAction"];
            filter?: components["schemas"]["JobFilterRequest"] | null;
            /** @description Selects the jobs by their ids. They are changed in this order. */
            jobs?: number[] | null;
            /** @description The `start` of a search or a count, and then the `next` of the previous step. It makes the request safe to repeat. */
            cursor?: string | null;
        };
        /** @description The number of jobs with one task, state and kind of error. */
        JobCount: {
            /** @description Their task, if they have one. */
            task?: string | null;
            /** @description Their state. */
            state: components["schemas"]["JobState"];
            /** @description The start of their last error, with `#` for each word that has a digit. As a filter, it matches them. */
            error?: string | null;
            /**
             * Format: int64
             * @description Their number.
             */
            jobs: number;
        };
        /** @description The matching jobs in one part of a queue. Add up the pages. */
        JobCounts: {
            /**
             * Format: int64
             * @description The sum of `counts`.
             */
            total: number;
            /** @description The numbers by task, state and kind of error, in that order. */
            counts: components["schemas"]["JobCount"][];
            /** @description The `cursor` of the next page, if there is one. */
            next?: string | null;
            /** @description The first `cursor` of a search or a bulk action among the jobs that existed when this count began. */
            start: string;
        };
        /** @description Conditions that a job must all meet. Without any, it matches every job. */
        JobFilterRequest: {
            /** @description The states, except `forgotten`. Defaults to all. */
            states?: components["schemas"]["JobState"][];
            /** @description The task. */
            task?: string | null;
            /**
             * Format: date-time
             * @description The earliest time at which the job has ended, or else was sent, in RFC 3339.
             */
            since?: string | null;
            /**
             * Format: date-time
             * @description The time that the job's must precede, in RFC 3339.
             */
            until?: string | null;
            /** @description Text in the last error, ignoring case, or the `error` of a count. */
            error?: string | null;
            /** @description Text in the payload, ignoring case. */
            text?: string | null;
            /** @description The group. Like `key`, `unique_key` and `priority`, it matches no job that the queue has only a record of. */
            group?: string | null;
            /** @description The ordering key. */
            key?: string | null;
            /** @description The `unique_key` of a job, which is a hash. */
            unique_key?: string | null;
            /**
             * Format: int64
             * @description The priority.
             */
            priority?: number | null;
            reason?: components["schemas"]["WaitReason"] | null;
        };
        /** @description A job in a queue of the caller's namespace. */
        JobRef: {
            /** @description The queue that the job was sent to. */
            queue: string;
            /**
             * Format: int64
             * @description The job's id.
             */
            id: number;
        };
        /** @description An existing job. */
        JobRefRequest: {
            /** @description The queue that it was sent to. */
            queue: string;
            /**
             * Format: int64
             * @description The `message_id` of its publish ack.
             */
            id: number;
        };
        /**
         * @description Where a job is, or how it ended.
         * @enum {string}
         */
        JobState: "delayed" | "ready" | "blocked" | "in_flight" | "retrying" | "acked" | "dead_lettered" | "cancelled" | "expired" | "forgotten" | "waiting" | "forwarded";
        /** @description A page of a search. It can be short or empty, and still have a next. */
        Jobs: {
            /** @description The matching jobs, with 1 KiB of their payloads, and without their results and dependents. */
            jobs: components["schemas"]["Job"][];
            /** @description The `cursor` of the next page, if there is one. */
            next?: string | null;
            /** @description The first `cursor` of a search or a bulk action among the jobs that existed when this search began. */
            start: string;
        };
        /** @description A lease to ack, and the result of its job. */
        LeaseResult: {
            /** @description The `lease` of the message. */
            lease: components["schemas"]["LeaseToken"];
            /** @description The job's result as text, up to 256 KiB. A queue without `result_ttl_ms` discards it. */
            result?: string | null;
            /** @description The result as a JSON value, stored as it is written here. */
            result_json?: unknown;
            /**
             * Format: byte
             * @description A binary result, in base64.
             */
            result_base64?: string | null;
        };
        /**
         * @description Whether a lease is running, or how it ended. A lease ends once, and its status never changes afterwards, except to
         *     `Forgotten`.
         * @enum {string}
         */
        LeaseStatus: "leased" | "acked" | "released" | "retrying" | "dead_lettered" | "expired" | "not_granted" | "forgotten" | "cancelled" | "backpressure";
        /** @description The token of a lease. */
        LeaseToken: string;
        /** @description A leased message. */
        LeasedMessage: components["schemas"]["Delivery"] & {
            /** @description An opaque token that names this delivery in `/v1/leases`. */
            lease: string;
            /**
             * Format: int64
             * @description How long the lease lasts unless it is extended, in milliseconds.
             */
            lease_ms: number;
        };
        /** @description The result of a receive. */
        LeasedMessages: {
            /** @description The leased messages. Empty if none was ready in time. */
            messages: components["schemas"]["LeasedMessage"][];
        };
        /** @description Sums over the items that match. */
        MatchTotals: {
            /**
             * Format: int64
             * @description Number of messages that they hold.
             */
            depth: number;
            /**
             * Format: int64
             * @description The recent rate at which messages came in.
             */
            received_per_minute: number;
            /**
             * Format: int64
             * @description The recent rate at which messages were acked.
             */
            acked_per_minute: number;
        };
        /** @description Which items an overview has found. */
        Matches: {
            /**
             * Format: int64
             * @description Number of items that match, on all pages.
             */
            total: number;
            /** @description The sums over those items. */
            totals: components["schemas"]["MatchTotals"];
            /**
             * @description Whether the order by `age` rests on estimates, because the server has not yet read all ages from its disk. The
             *     ages of the items on the page are always exact.
             */
            approximate: boolean;
        };
        /** @description What a server keeps in memory, in bytes. */
        Memory: {
            /**
             * Format: int64
             * @description The budget for caches and buffers.
             */
            limit_bytes: number;
            /**
             * Format: int64
             * @description The changes since the last checkpoint, which are part of the budget.
             */
            unflushed_bytes: number;
            /**
             * Format: int64
             * @description An estimate for the clients, producers and topics, which are not part of the budget.
             */
            catalog_bytes: number;
        };
        /**
         * @description A message to send. A received message can be sent as it is, with `to` added.
         * @example {
         *       "payload_json": {
         *         "resize": 17
         *       },
         *       "to": {
         *         "queue": "jobs"
         *       }
         *     }
         */
        Message: {
            /** @description The sender: a registered client. Defaults to `anonymous`. */
            from?: string;
            /** @description The destination. */
            to: components["schemas"]["Destination"];
            /** @description A text payload. One of `payload`, `payload_json` and `payload_base64` is required. */
            payload?: string;
            /**
             * @description A JSON payload, stored as it is written here. The content type defaults to `application/json`. If
             *     `payload` is given too, as in a received message, both must have the same value, and that is stored.
             */
            payload_json?: unknown;
            /**
             * Format: byte
             * @description A binary payload, in base64.
             */
            payload_base64?: string;
            /** @description The payload's media type, such as `text/markdown`. Stored as the `content-type` header. */
            content_type?: string | null;
            /** @description Further headers, up to 16 KiB in total. */
            headers?: {
                [key: string]: string;
            } | null;
            /**
             * @description The message's key. A queue leases the messages of one key one at a time and in order, and a retained
             *     topic can keep only the last one. Stored as the `message-key` header.
             */
            key?: string | null;
            /**
             * @description The message's group, such as a customer. Within a priority, a queue serves the groups in turn. Stored as
             *     the `message-group` header.
             */
            group?: string | null;
            /**
             * Format: int64
             * @description A queue leases higher priorities first, except among messages with the same key. Defaults to 0.
             */
            priority?: number | null;
            /** @description Reject a publish that matches no subscription, unless the topic is retained. */
            mandatory?: boolean | null;
            /**
             * Format: int64
             * @description Time to live in milliseconds, counted from when the message is due.
             */
            ttl_ms?: number | null;
            /**
             * Format: int64
             * @description Delay in milliseconds before the message is due.
             */
            delay_ms?: number | null;
            /**
             * Format: date-time
             * @description When the message is due, in RFC 3339; at once if that has passed. Excludes `delay_ms`.
             */
            deliver_at?: string | null;
            unique?: components["schemas"]["UniqueRequest"] | null;
            debounce?: components["schemas"]["DebounceRequest"] | null;
            wait?: components["schemas"]["WaitRequest"] | null;
            awaited_by?: components["schemas"]["JobRefRequest"] | null;
        };
        /**
         * @description How many messages came in, and how each of them ended. `received` is the sum of the other counters and of the
         *     messages that are ready, in flight, blocked or retrying. A delayed message is received when it is due or cancelled.
         */
        MessageCounters: {
            /**
             * Format: int64
             * @description Messages that were sent, published, dead-lettered or redriven to here, including skipped ones.
             */
            received: number;
            /**
             * Format: int64
             * @description Messages that a consumer acked.
             */
            acked: number;
            /**
             * Format: int64
             * @description Messages that outlived their TTL or the retention's age limit.
             */
            expired: number;
            /**
             * Format: int64
             * @description Messages that were dropped to stay within a size limit.
             */
            dropped: number;
            /**
             * Format: int64
             * @description Messages that were moved to the dead-letter queue, or passed to the dead-letter exchange.
             */
            dead_lettered: number;
            /**
             * Format: int64
             * @description Messages that a redrive moved elsewhere.
             */
            redriven: number;
            /**
             * Format: int64
             * @description Messages that were purged, deleted singly, or deleted with their inbox or queue.
             */
            purged: number;
            /**
             * Format: int64
             * @description Publishes and broadcasts that were skipped because the destination was full, or its route was suspended.
             */
            skipped: number;
            /**
             * Format: int64
             * @description Delayed messages and jobs that were cancelled.
             */
            cancelled: number;
            /**
             * Format: int64
             * @description Messages of a retained topic that a later one with the same key replaced.
             */
            replaced: number;
            /**
             * Format: int64
             * @description Unique jobs that were merged into an earlier job with the same key.
             */
            merged?: number;
            /**
             * Format: int64
             * @description Publishes and dead letters that reached no inbox, queue or retained topic. Only the cluster's totals have any.
             */
            unroutable?: number;
            /**
             * Format: int64
             * @description Messages of a queue that a bridge has taken.
             */
            forwarded?: number;
        };
        /**
         * @description The state of a message in a queue.
         * @enum {string}
         */
        MessageState: "ready" | "in_flight" | "blocked" | "retrying";
        /**
         * @description What happens to the occurrences that are later than `missed_after_ms`, because the cluster was down or the
         *     schedule was blocked.
         * @enum {string}
         */
        MissedPolicy: "latest" | "all" | "skip";
        /** @description An MQTT session. */
        MqttSession: {
            /** @description The client id. */
            client: string;
            /** @description The server that it is connected to, or null if it is offline. */
            server?: string | null;
            /**
             * Format: int64
             * @description How long it outlives a connection, in milliseconds, or null if it never expires.
             */
            expiry_ms?: number | null;
            /**
             * Format: int64
             * @description The milliseconds until it ends, if it is offline and expires.
             */
            expires_in_ms?: number | null;
            /**
             * Format: int64
             * @description Number of subscriptions.
             */
            subscriptions: number;
            /**
             * Format: int64
             * @description Number of messages that wait for it or for its ack.
             */
            messages: number;
            /**
             * Format: int64
             * @description What its messages count against its limit, in bytes.
             */
            bytes: number;
            /**
             * Format: int64
             * @description Number of messages that it has missed, because it had reached a limit.
             */
            skipped: number;
        };
        /** @description A page of MQTT sessions. */
        MqttSessions: {
            /** @description The sessions, in the order of their client ids. */
            sessions: components["schemas"]["MqttSession"][];
            /** @description Whether more follow. */
            more: boolean;
        };
        /** @description A problem of a queue that an operator has muted. */
        Mute: {
            /** @description The kind of problem. */
            problem: components["schemas"]["QueueProblem"];
            /**
             * Format: int64
             * @description The milliseconds until the mute ends, or null if it lasts until it is removed.
             */
            remaining_ms?: number | null;
        };
        /**
         * @description What to do with a message that was not processed.
         * @enum {string}
         */
        NackAction: "release" | "postpone" | "retry" | "dead_letter" | "decline";
        /** @description A WebSocket frame that nacks one message. */
        NackFrame: {
            /** @description `nack` */
            type: string;
            /** @description Any JSON value up to 1 KiB, which the response repeats. */
            id?: unknown;
            /**
             * Format: int64
             * @description The message's offset.
             */
            offset: number;
            action?: components["schemas"]["NackAction"] | null;
            /**
             * Format: int64
             * @description The delay in milliseconds. Required for `postpone`. For `retry` it replaces the backoff.
             */
            delay_ms?: number | null;
            /** @description Why the attempt failed. */
            reason?: string | null;
            /**
             * Format: int64
             * @description For `retry`: the number of failed attempts after which the message is dead-lettered, in place of the retry policy's.
             */
            max_attempts?: number | null;
        };
        /**
         * @description A nack.
         * @example {
         *       "action": "retry",
         *       "reason": "timeout"
         *     }
         */
        NackRequest: {
            action?: components["schemas"]["NackAction"] | null;
            /**
             * Format: int64
             * @description The delay in milliseconds. Required for `postpone`. For `retry` it replaces the backoff.
             */
            delay_ms?: number | null;
            /**
             * @description Why the attempt failed. A queue stores the first 8 KiB with the message, and an inbox the first 256 bytes. A
             *     release or a postponement stores none.
             */
            reason?: string | null;
            /**
             * Format: int64
             * @description For `retry`: the number of failed attempts after which the message is dead-lettered, in place of the retry policy's.
             */
            max_attempts?: number | null;
            /**
             * @description For `decline`: identifies the worker's code. No consumer that has named the same build gets the job again. Without it,
             *     that holds only for this consumer.
             */
            build?: string | null;
        };
        Name: string;
        /** @description A namespace: a tenant's own names, users and quotas. */
        Namespace: {
            /** @description The namespace's name. */
            name: string;
            /** @description Its limits. */
            quotas: components["schemas"]["NamespaceQuotas"];
            /**
             * Format: int64
             * @description What counts against its storage quota, in bytes: each copy of a pending, delayed or retained message with 256
             *     bytes of overhead, its idempotency keys, and a fixed cost per object, such as a queue, a cursor or a user.
             */
            stored_bytes: number;
            /**
             * Format: int64
             * @description Number of clients.
             */
            clients: number;
            /**
             * Format: int64
             * @description Number of queues.
             */
            queues: number;
            /**
             * Format: int64
             * @description Number of topics.
             */
            topics: number;
            /**
             * Format: int64
             * @description Number of stored users.
             */
            users: number;
            /**
             * @description Whether a publish to a topic also reaches the bindings of `amq.topic`, and the reverse. It is on in a new namespace, and off
             *     in one from before release 0.4.
             */
            crosses_topics?: boolean;
            /**
             * Format: int64
             * @description Number of its publishes and dead letters that reached no inbox, queue or retained topic. It is counted from feature level 4.
             */
            unroutable?: number;
        };
        /** @description A change to the limits of a namespace. `null` means no limit. Omitted fields keep their values. */
        NamespaceQuotaChanges: {
            /**
             * Format: int64
             * @description Sends, registrations and new queues are rejected while `stored_bytes` is at least this.
             */
            storage_bytes?: number | null;
            /**
             * Format: int64
             * @description Maximum number of connections to each server.
             */
            connections?: number | null;
            /**
             * Format: int64
             * @description Maximum rate of sends and publishes through each server.
             */
            messages_per_second?: number | null;
        };
        /** @description The limits of a namespace. `null` means no limit. */
        NamespaceQuotas: {
            /**
             * Format: int64
             * @description Whatever stores more than it frees is rejected while the namespace's `stored_bytes` is at least this.
             */
            storage_bytes?: number | null;
            /**
             * Format: int64
             * @description Maximum number of connections to each server.
             */
            connections?: number | null;
            /**
             * Format: int64
             * @description Maximum rate of sends and publishes through each server, in messages per second.
             */
            messages_per_second?: number | null;
        };
        /** @description The health of one namespace. */
        NamespaceStatus: {
            /** @description The namespace's name. */
            namespace: string;
            /** @description `healthy`, or `degraded` if there is a problem of severity `warning`. */
            health: string;
            /** @description One sentence that explains the health. */
            headline: string;
            /** @description The problems of its queues, inboxes and cursors, the limits that are at least 90% used, and whatever is suspended. */
            problems: components["schemas"]["ClusterProblem"][];
            /**
             * Format: int64
             * @description What counts against the namespace's storage quota, in bytes.
             */
            stored_bytes: number;
        };
        /** @description A page of namespaces. */
        Namespaces: {
            /** @description The namespaces, in name order. */
            namespaces: components["schemas"]["Namespace"][];
            /** @description Whether more follow. Pass the last name as `after` to get them. */
            more: boolean;
        };
        /** @description One owner of a subscription, a binding, a schedule or another shared object. */
        ObjectOwner: {
            /** @description The user, or `null` for the namespace itself, which owns what was made without authentication. */
            user: string | null;
            /**
             * @description Whether the object can act for this owner now. It cannot if the owner is disabled, lacks a permission, or has not adopted
             *     another user's edit. A queue, a topic and an exchange without an alternate need no permission.
             */
            is_active: boolean;
        };
        /** @description A server's object store. */
        ObjectStoreStatus: {
            /** @description Its URL or path. */
            location: string;
            /** @description The end of the age public key that encrypts new objects, if they are encrypted. */
            key_suffix?: string | null;
            /**
             * Format: int64
             * @description Size of the messages that topics have there, in bytes.
             */
            tiered_bytes: number;
            /**
             * Format: int64
             * @description Age of the oldest entry that the continuous backup cannot restore yet, in milliseconds, if the backup is on.
             */
            backup_lag_ms?: number | null;
        };
        /**
         * @description What a waiting job does when a dependency is dead-lettered, expired, cancelled or purged, or itself waits for a dead letter.
         *
         *     A waiting job that fails is dead-lettered, or cancelled if that dependency was. It cannot be retried.
         * @enum {string}
         */
        OnFailure: "wait" | "fail" | "run";
        /**
         * @description A request to open a producer.
         * @example {
         *       "client": "alice"
         *     }
         */
        OpenProducerRequest: {
            /**
             * @description The sender: a registered client. Defaults to `anonymous`.
             * @example alice
             */
            client?: string | null;
            /** @description A hexadecimal id that makes retries idempotent: it returns the same producer while that is open. */
            request_id?: string | null;
        };
        /** @description A cursor that the caller has opened. */
        OpenedCursor: {
            /**
             * Format: int64
             * @description The epoch to pass when reading and committing.
             */
            epoch: number;
            /**
             * Format: int64
             * @description Its consumers have processed the offsets up to and including this one.
             */
            committed: number;
            /** @description The same place as a bookmark. */
            bookmark: string;
        };
        /**
         * @description Whether a failed request took effect.
         * @enum {string}
         */
        Outcome: "nothing_done" | "rejected" | "answered_before" | "unknown";
        /**
         * @description What happens to a message that is sent to a full inbox or queue.
         * @enum {string}
         */
        Overflow: "reject" | "drop-oldest";
        /**
         * @description What happens to an occurrence while the schedule's previous job has not ended.
         * @enum {string}
         */
        OverlapPolicy: "allow" | "wait" | "skip";
        /**
         * @description The arguments that override those of a declared queue.
         * @example {
         *       "arguments": {
         *         "x-max-length": 100000
         *       }
         *     }
         */
        OverridesRequest: {
            /** @description All overrides. Null turns a declared argument off. */
            arguments: {
                [key: string]: unknown;
            };
        };
        /**
         * @description A message without `from`, for a batch, a producer or an ack-and-send.
         * @example {
         *       "payload": "hello",
         *       "to": {
         *         "queue": "jobs"
         *       }
         *     }
         */
        Part: {
            /** @description The destination. */
            to: components["schemas"]["Destination"];
            /** @description A text payload. One of `payload`, `payload_json` and `payload_base64` is required. */
            payload?: string;
            /**
             * @description A JSON payload, stored as it is written here. The content type defaults to `application/json`. If
             *     `payload` is given too, as in a received message, both must have the same value, and that is stored.
             */
            payload_json?: unknown;
            /**
             * Format: byte
             * @description A binary payload, in base64.
             */
            payload_base64?: string;
            /** @description The payload's media type, such as `text/markdown`. Stored as the `content-type` header. */
            content_type?: string | null;
            /** @description Further headers, up to 16 KiB in total. */
            headers?: {
                [key: string]: string;
            } | null;
            /**
             * @description The message's key. A queue leases the messages of one key one at a time and in order, and a retained
             *     topic can keep only the last one. Stored as the `message-key` header.
             */
            key?: string | null;
            /**
             * @description The message's group, such as a customer. Within a priority, a queue serves the groups in turn. Stored as
             *     the `message-group` header.
             */
            group?: string | null;
            /**
             * Format: int64
             * @description A queue leases higher priorities first, except among messages with the same key. Defaults to 0.
             */
            priority?: number | null;
            /** @description Reject a publish that matches no subscription, unless the topic is retained. */
            mandatory?: boolean | null;
            /**
             * Format: int64
             * @description Time to live in milliseconds, counted from when the message is due.
             */
            ttl_ms?: number | null;
            /**
             * Format: int64
             * @description Delay in milliseconds before the message is due.
             */
            delay_ms?: number | null;
            /**
             * Format: date-time
             * @description When the message is due, in RFC 3339; at once if that has passed. Excludes `delay_ms`.
             */
            deliver_at?: string | null;
            unique?: components["schemas"]["UniqueRequest"] | null;
            debounce?: components["schemas"]["DebounceRequest"] | null;
            wait?: components["schemas"]["WaitRequest"] | null;
            awaited_by?: components["schemas"]["JobRefRequest"] | null;
        };
        /** @description The outcome of one message in a batch: the fields of a publish ack, or `problem`. */
        PartOutcome: {
            /**
             * Format: int64
             * @description The message's id. In a queue it is the id of the job.
             */
            message_id?: number | null;
            /** @description Whether an earlier request with the same idempotency key or sequence had stored it. */
            duplicate?: boolean | null;
            /**
             * Format: int64
             * @description Its offset in the inbox, the queue or the retained topic, if it was sent to one.
             */
            offset?: number | null;
            /**
             * Format: int32
             * @description Number of inboxes and queues that received it.
             */
            inboxes?: number | null;
            /**
             * Format: int32
             * @description For several recipients, the number that matched: `inboxes` plus `full`.
             */
            matched?: number | null;
            /**
             * Format: int32
             * @description For several recipients, the number that were skipped because they were full.
             */
            full?: number | null;
            /**
             * Format: date-time
             * @description When a delayed message is due, in RFC 3339.
             */
            deliver_at?: string | null;
            /** @description True if nothing was stored, because the job `message_id` has the same unique key. */
            merged?: boolean;
            /**
             * Format: int64
             * @description The id of the debounced job that this one has replaced.
             */
            replaced?: number | null;
            /** @description True if the job was sent with `wait`, and enters its queue once its dependencies allow. */
            waiting?: boolean;
            problem?: components["schemas"]["Problem"] | null;
        };
        /** @description A password that was hashed elsewhere. */
        PasswordHashRequest: {
            /** @description The hash, from a Mosquitto password file: `$6$…`, `$7$…` or `$argon2id$…`. */
            password_hash: string;
        };
        /** @description A new password. */
        PasswordRequest: {
            /**
             * Format: password
             * @description The password, of at least 8 characters and at most 1024 bytes.
             * @example correct horse battery
             */
            password: string;
        };
        /**
         * @description A pause that ends by itself.
         * @example {
         *       "duration_ms": 30000
         *     }
         */
        PauseRequest: {
            /**
             * Format: int64
             * @description How long the queue leases nothing, in milliseconds.
             */
            duration_ms: number;
        };
        /** @description The jobs of a queue that a pause applies to. */
        PauseTarget: {
            /** @description The jobs of this task. The queue's default task stands for the jobs that name none. */
            task: string;
        } | {
            /** @description The jobs of this group. */
            group: string;
        };
        /** @description The result of a permission check. */
        PermissionCheck: {
            /** @description Whether the user has the permission. */
            allowed: boolean;
        };
        /**
         * @description `ACTION KIND:PATTERN`, such as `send queue:jobs`, or `monitor cluster`, or `admin`. The pattern of a client, a queue
         *     or an exchange is a name, or a prefix followed by `*`. That of a topic is a filter. `${user}` stands for the user's name.
         *     A queue or exchange pattern may also be `*` followed by a suffix.
         *     `publish` and `subscribe` may follow `deny` or `fallback`, and may have `${client_id}` and an MQTT filter, as in
         *     `deny publish mqtt:devices/${client_id}/#`. `keep sessions` and `silence denials` concern MQTT clients.
         * @example send queue:jobs
         */
        PermissionText: string;
        /** @description Some permissions of a role. */
        PermissionsRequest: {
            /** @description The permissions. */
            permissions: components["schemas"]["PermissionText"][];
        };
        /** @description Asks for a `pong`, which shows that the server is alive. */
        PingFrame: {
            /** @description The kind of frame. */
            type: string;
            /** @description Any JSON value up to 1 KiB, which the response repeats. */
            id?: unknown;
        };
        /** @description A new limit of leases. */
        PrefetchRequest: {
            /**
             * Format: int64
             * @description Numbers the consumer's changes. One that is not above the last is ignored.
             */
            revision: number;
            /**
             * Format: int64
             * @description The limit. With 0 the consumer is given nothing, and keeps the leases that it has.
             */
            limit: number;
        };
        /** @description Presence changes since a cursor. */
        Presence: {
            /**
             * Format: int64
             * @description The cursor to pass as `since` in the next request.
             */
            up_to: number;
            /**
             * @description The changes, in order. Null if the cursor is too old for this server: list all clients, then continue from
             *     `up_to`.
             */
            events?: components["schemas"]["PresenceUpdate"][] | null;
        };
        /** @description One presence change. */
        PresenceUpdate: {
            /**
             * Format: int64
             * @description The log index of the change.
             */
            index: number;
            /** @description The kind of change. */
            change: components["schemas"]["Change"];
            /** @description The previous server, if the client was reassigned. */
            from?: string | null;
            /** @description The client at the time of the change. */
            client: components["schemas"]["Client"];
        };
        /** @description An error, and whether the request took effect. */
        Problem: {
            /** @description A link to the documentation of this error code. */
            type: string;
            /** @description The HTTP status text. */
            title: string;
            /**
             * Format: int32
             * @description The HTTP status code.
             */
            status: number;
            /** @description What failed and what to do about it, for humans. */
            detail: string;
            /** @description A stable, machine-readable error code, such as `not_registered`. */
            code: string;
            /** @description Whether the request took effect. */
            outcome: components["schemas"]["Outcome"];
            /** @description The field of the body, parameter or header at fault, such as `messages[2].ttl_ms`. */
            field?: string | null;
            /**
             * Format: int64
             * @description For `gap`: the expected sequence.
             */
            expected?: number | null;
            /**
             * Format: int64
             * @description For `epoch_mismatch`: the current epoch.
             */
            epoch?: number | null;
            lease_status?: components["schemas"]["LeaseStatus"] | null;
            job_state?: components["schemas"]["JobState"] | null;
            /**
             * Format: int64
             * @description For a job that cannot depend on, be awaited by or replace another: the id of that other job.
             */
            job?: number | null;
            /** @description For `recipients`: the recipients that caused the rejection. */
            recipients?: components["schemas"]["Unreachable"][];
            /** @description For `permission_denied`: the missing permission, such as `send queue:jobs`. */
            permission?: string | null;
            /** @description For `share_exceeded`: what is limited, which is `storage-bytes` or a kind of object from `/v1/usage`. */
            kind?: string | null;
            /** @description For `share_exceeded`: who has reached the limit: `cluster`, `namespace`, `user`, or the destination's `owner`. */
            scope?: string | null;
            /**
             * Format: int64
             * @description For `share_exceeded`: how much they may hold now.
             */
            limit?: number | null;
        };
        /** @description An open producer. */
        Producer: {
            /**
             * Format: int64
             * @description The producer's id.
             */
            producer: number;
            /** @description The sender's name. */
            client: string;
            /**
             * Format: int64
             * @description The sender's registration id.
             */
            registration: number;
            /**
             * Format: int64
             * @description The next sequence to send.
             */
            next: number;
        };
        /** @description The publish ack of a producer's message. */
        ProducerAck: {
            /**
             * Format: int64
             * @description The producer's id.
             */
            producer: number;
            /**
             * Format: int64
             * @description The message's sequence.
             */
            sequence: number;
            /**
             * Format: int64
             * @description The message's id. In a queue it is the id of the job.
             */
            message_id: number;
            /**
             * @description Whether an earlier request had the same sequence. Nothing was stored then, and the other fields are those of
             *     its publish ack.
             */
            duplicate: boolean;
            /**
             * Format: int64
             * @description Its offset in the inbox, the queue or the retained topic, if it was sent to one.
             */
            offset?: number | null;
            /**
             * Format: int32
             * @description Number of inboxes and queues that received it.
             */
            inboxes: number;
            /**
             * Format: int32
             * @description For several recipients, the number that matched: `inboxes` plus `full`.
             */
            matched?: number | null;
            /**
             * Format: int32
             * @description For several recipients, the number that were skipped because they were full.
             */
            full?: number | null;
            /**
             * Format: date-time
             * @description When a delayed message is due, in RFC 3339.
             */
            deliver_at?: string | null;
            /** @description True if nothing was stored, because the job `message_id` has the same unique key. */
            merged?: boolean;
            /**
             * Format: int64
             * @description The id of the debounced job that this one has replaced.
             */
            replaced?: number | null;
            /** @description True if the job was sent with `wait`, and enters its queue once its dependencies allow. */
            waiting?: boolean;
        };
        /**
         * @description Messages with consecutive sequences.
         * @example {
         *       "messages": [
         *         {
         *           "payload": "one",
         *           "to": {
         *             "queue": "jobs"
         *           }
         *         }
         *       ]
         *     }
         */
        ProducerBatch: {
            /** @description The messages. */
            messages: components["schemas"]["ProducerPart"][];
        };
        /** @description A message in the batch of a producer. */
        ProducerPart: {
            /** @description Stores the message only once, also across producers, like the header `Idempotency-Key`. */
            idempotency_key?: string | null;
            /** @description The destination. */
            to: components["schemas"]["Destination"];
            /** @description A text payload. One of `payload`, `payload_json` and `payload_base64` is required. */
            payload?: string;
            /**
             * @description A JSON payload, stored as it is written here. The content type defaults to `application/json`. If
             *     `payload` is given too, as in a received message, both must have the same value, and that is stored.
             */
            payload_json?: unknown;
            /**
             * Format: byte
             * @description A binary payload, in base64.
             */
            payload_base64?: string;
            /** @description The payload's media type, such as `text/markdown`. Stored as the `content-type` header. */
            content_type?: string | null;
            /** @description Further headers, up to 16 KiB in total. */
            headers?: {
                [key: string]: string;
            } | null;
            /**
             * @description The message's key. A queue leases the messages of one key one at a time and in order, and a retained
             *     topic can keep only the last one. Stored as the `message-key` header.
             */
            key?: string | null;
            /**
             * @description The message's group, such as a customer. Within a priority, a queue serves the groups in turn. Stored as
             *     the `message-group` header.
             */
            group?: string | null;
            /**
             * Format: int64
             * @description A queue leases higher priorities first, except among messages with the same key. Defaults to 0.
             */
            priority?: number | null;
            /** @description Reject a publish that matches no subscription, unless the topic is retained. */
            mandatory?: boolean | null;
            /**
             * Format: int64
             * @description Time to live in milliseconds, counted from when the message is due.
             */
            ttl_ms?: number | null;
            /**
             * Format: int64
             * @description Delay in milliseconds before the message is due.
             */
            delay_ms?: number | null;
            /**
             * Format: date-time
             * @description When the message is due, in RFC 3339; at once if that has passed. Excludes `delay_ms`.
             */
            deliver_at?: string | null;
            unique?: components["schemas"]["UniqueRequest"] | null;
            debounce?: components["schemas"]["DebounceRequest"] | null;
            wait?: components["schemas"]["WaitRequest"] | null;
            awaited_by?: components["schemas"]["JobRefRequest"] | null;
        };
        /**
         * @description A job's progress.
         * @example {
         *       "progress": "17 of 40 pages"
         *     }
         */
        ProgressRequest: {
            /** @description Any text, up to 256 bytes. */
            progress: string;
        };
        /** @description Confirms that a message is durable on a majority of servers. */
        PublishAck: {
            /**
             * Format: int64
             * @description The message's id. In a queue it is the id of the job.
             */
            message_id: number;
            /**
             * @description Whether an earlier request had the same idempotency key. Nothing was stored then, and the other fields are those of
             *     its publish ack.
             */
            duplicate: boolean;
            /**
             * Format: int64
             * @description Its offset in the inbox, the queue or the retained topic, if it was sent to one.
             */
            offset?: number | null;
            /**
             * Format: int32
             * @description Number of inboxes and queues that received it. 0 if it is delayed, merged, debounced or waiting.
             */
            inboxes: number;
            /**
             * Format: int32
             * @description For several recipients, the number that matched: `inboxes` plus `full`.
             */
            matched?: number | null;
            /**
             * Format: int32
             * @description For several recipients, the number that were skipped because they were full.
             */
            full?: number | null;
            /**
             * Format: date-time
             * @description When a delayed message is due, in RFC 3339.
             */
            deliver_at?: string | null;
            /** @description True if nothing was stored, because the job `message_id` has the same unique key. */
            merged?: boolean;
            /**
             * Format: int64
             * @description The id of the debounced job that this one has replaced.
             */
            replaced?: number | null;
            /** @description True if the job was sent with `wait`, and enters its queue once its dependencies allow. */
            waiting?: boolean;
            /**
             * Format: int64
             * @description The producer that the delivery receipt will name, if one was requested.
             */
            producer?: number | null;
            /**
             * Format: int64
             * @description The sequence that the delivery receipt will name, if one was requested.
             */
            sequence?: number | null;
        };
        /** @description Damaged data that was moved to quarantine. */
        QuarantinedData: {
            /** @description Name of the directory under `quarantine/`. */
            directory: string;
            /**
             * Format: int64
             * @description Time of the quarantine by the server's clock, in Unix milliseconds; `null` if the directory name has no
             *     timestamp.
             */
            unix_ms?: number | null;
            /** @description The first line of `reason.txt`; empty if the file is unreadable. */
            reason: string;
        };
        /** @description A queue. */
        Queue: {
            /** @description The queue's name. */
            name: string;
            /**
             * Format: int64
             * @description The queue's id. A queue that is deleted and created again, or restored from a backup, has a new one. It is 0
             *     for a dead-letter queue that is not created yet.
             */
            id: number;
            /** @description The queue's settings. */
            settings: components["schemas"]["QueueSettings"];
            /** @description The name of its dead-letter queue, which may not exist yet. */
            dead_letter_queue: string;
            /** @description Its messages. */
            stats: components["schemas"]["Stats"];
            /**
             * Format: int64
             * @description Number of messages in its dead-letter queue, wherever they came from.
             */
            dead_letters: number;
            /**
             * Format: int64
             * @description Number of ready messages that wait to be isolated, because consumers have repeatedly died with them.
             */
            suspects: number;
            /**
             * Format: int64
             * @description Number of ended jobs whose record it keeps.
             */
            results: number;
            /**
             * Format: int64
             * @description What those count against the limit on results, in bytes.
             */
            result_bytes: number;
            limited_by?: components["schemas"]["QueueLimit"] | null;
            /**
             * @description The workers that poll it, in the order of their labels: at most 256. Empty in a
             *     listing of queues.
             */
            pollers?: components["schemas"]["QueuePoller"][];
            /**
             * Format: int64
             * @description Number of ready messages that a worker has declined, because it does not know their task or their arguments.
             */
            declined?: number;
            /**
             * Format: int64
             * @description How many of `declined` every connected worker has declined.
             */
            declined_by_all?: number;
            /**
             * Format: int64
             * @description How much of the dead-letter queue's limits this queue's dead letters take, in percent. What exceeds 100 counts against
             *     the limits of this queue.
             */
            dead_letter_percent?: number;
            /**
             * Format: int64
             * @description How many of its delayed jobs wait for other jobs.
             */
            waiting?: number;
            /**
             * Format: int64
             * @description The milliseconds until it leases again, if it is paused for a time.
             */
            paused_for_ms?: number | null;
            /** @description The tasks and groups that are paused. */
            pauses?: components["schemas"]["PauseTarget"][];
            /**
             * Format: int64
             * @description How many of its blocked jobs wait for one of those pauses.
             */
            paused_jobs?: number;
            /** @description Its problems that are muted. */
            mutes?: components["schemas"]["Mute"][];
            /**
             * Format: int64
             * @description Number of cancelled jobs that it keeps for a retry.
             */
            cancelled_jobs?: number;
        };
        /** @description A frame from the client of a queue's WebSocket. */
        QueueClientFrame: components["schemas"]["SettleFrame"] | components["schemas"]["PingFrame"] | components["schemas"]["DetachFrame"];
        /** @description A consumer of a queue. A receive over HTTP counts as one while it holds leases. */
        QueueConsumer: {
            /**
             * Format: int64
             * @description The consumer's id.
             */
            id: number;
            /** @description What it says about itself. */
            label: components["schemas"]["ConsumerLabel"];
            /** @description The server that holds its connection. `null` if it is disconnected or received without a connection. */
            server?: string | null;
            /**
             * Format: int32
             * @description Its limit of leases.
             */
            prefetch: number;
            /**
             * Format: int64
             * @description Number of leases that it holds.
             */
            in_flight: number;
            /**
             * Format: int64
             * @description Number of leases that it was granted in total.
             */
            delivered: number;
            /**
             * Format: int64
             * @description How long it has held leases without acking or nacking one, in milliseconds. A hung consumer stands out by this.
             */
            stalled_ms: number;
        };
        /** @description A page of a queue's consumers. */
        QueueConsumers: {
            /** @description The consumers, oldest first. */
            consumers: components["schemas"]["QueueConsumer"][];
            /**
             * @description The workers that poll the queue at any server, at most 256. Each of their receives is also in `consumers` while it
             *     holds leases. Every page has the same list.
             */
            pollers: components["schemas"]["QueuePoller"][];
            /** @description Whether another page follows. */
            more: boolean;
        };
        /**
         * @description The settings that a release declares for a queue.
         * @example {
         *       "settings": {
         *         "concurrency_limit": 5
         *       }
         *     }
         */
        QueueDeclarationRequest: {
            /** @description The settings that the application's code gives. */
            settings: components["schemas"]["QueueSettingsRequest"];
            defaults?: components["schemas"]["QueueSettingsRequest"] | null;
        };
        /**
         * @description A limit that keeps a queue from leasing.
         * @enum {string}
         */
        QueueLimit: "rate" | "concurrency" | "results";
        /** @description A page of queues. */
        QueueOverview: components["schemas"]["Matches"] & {
            /** @description The queues, in the requested order. */
            items: components["schemas"]["QueueRow"][];
        };
        /**
         * @description A worker that receives from a queue one request at a time. Requests with the same label count as one worker.
         *
         *     Polls are not in the log, so the servers report them to each other, and another server learns of a worker within about
         *     a second. It is listed while it holds leases, and for 10 seconds after its last poll.
         */
        QueuePoller: {
            /** @description What it says about itself. */
            label: components["schemas"]["ConsumerLabel"];
            /** @description The servers that it has polled recently, in name order. */
            servers: string[];
            /**
             * Format: int32
             * @description Number of its polls that are waiting for a message.
             */
            polls: number;
            /**
             * Format: int64
             * @description Number of leases that it holds.
             */
            in_flight: number;
        };
        /**
         * @description A kind of problem that one queue can have. They are ordered from the worst.
         * @enum {string}
         */
        QueueProblem: "queue_full" | "messages_skipped" | "job_stuck" | "no_consumer" | "messages_expired" | "workers_busy" | "results_full" | "jobs_failing" | "key_blocked" | "jobs_declined" | "dead_letters_waiting" | "dead_letters_high" | "dead_letters" | "jobs_suspected";
        /** @description A queue's backlog and consumers. */
        QueueRow: {
            /** @description The queue's name. */
            name: string;
            /**
             * Format: int64
             * @description The queue's id.
             */
            id: number;
            /**
             * Format: int64
             * @description Number of messages that are ready, in flight, blocked or retrying.
             */
            depth: number;
            /** @description Whether it leases no messages. */
            paused: boolean;
            /** @description Whether it is a dead-letter queue: its name ends in `.dlq`, or a queue or an inbox has chosen it. */
            dead_letter: boolean;
            /** @description The name of its own dead-letter queue. */
            dead_letter_queue: string;
            /**
             * Format: int64
             * @description The depth of that queue. 0 if it does not exist yet, or the caller may not monitor it.
             */
            dead_letters: number;
            /**
             * Format: int64
             * @description The longest time for which a consumer has held leases without acking or nacking one, in milliseconds.
             */
            stalled_ms: number;
            stalled_consumer?: components["schemas"]["QueueConsumer"] | null;
            /**
             * Format: int64
             * @description Its limit on messages, or else the cluster's. Null if there is none.
             */
            max_messages?: number | null;
            /**
             * Format: int64
             * @description Its limit on bytes, or else the cluster's. Null if there is none.
             */
            max_bytes?: number | null;
            /**
             * Format: double
             * @description How much of the tighter limit is used, where 1 is full.
             */
            fullness: number;
            /**
             * Format: int64
             * @description Number of ready messages that wait to be isolated, because consumers have repeatedly died with them.
             */
            suspects: number;
            /**
             * Format: int64
             * @description Number of ready messages that a worker has declined, because it does not know their task or their arguments.
             */
            declined: number;
            /**
             * Format: int64
             * @description How many of `declined` every connected worker has declined.
             */
            declined_by_all: number;
            /**
             * Format: int64
             * @description How much of the dead-letter queue's limits this queue's dead letters take, in percent. What exceeds 100 counts against
             *     the limits of this queue.
             */
            dead_letter_percent: number;
            /**
             * Format: int64
             * @description How many of `stats.delayed` wait for other jobs, and not for their time.
             */
            waiting: number;
            /**
             * Format: int64
             * @description Number of ended jobs whose record it keeps.
             */
            results: number;
            /**
             * Format: int64
             * @description What those count against the limit on results, in bytes.
             */
            result_bytes: number;
            limited_by?: components["schemas"]["QueueLimit"] | null;
            /** @description Its messages. */
            stats: components["schemas"]["Stats"];
        };
        /** @description A frame from the server on a queue's WebSocket. Its `type` decides which fields it has. */
        QueueServerFrame: {
            /** @description `attached`, `leased`, `settled`, `lost`, `pong`, `detached` or `problem`. */
            type: string;
            /** @description In a response: the `id` of the client's frame. It is null in a `problem` that closes the connection. */
            id?: unknown;
            /**
             * Format: int64
             * @description In `attached`: the consumer's id.
             */
            consumer?: number | null;
            /**
             * Format: int64
             * @description In `attached`, `leased` and `settled`: the duration of a new lease in milliseconds, or 0 if the consumer has ended.
             */
            lease_ms?: number | null;
            /** @description In `attached`: which of `decline`, `max_attempts` and `confirms_stops` this server accepts. */
            features?: string[] | null;
            /**
             * @description In `leased`: true if the queue allows only one attempt. Report each start and await the answer before the job runs, and
             *     do not release a job that has started.
             */
            starts_once?: boolean | null;
            /** @description In `leased`: the messages, in the order of their tags. */
            messages?: components["schemas"]["TaggedMessage"][] | null;
            /** @description In `settled`: the status of every tag that the frame has named, in order. */
            statuses?: components["schemas"]["TagStatus"][] | null;
            /**
             * Format: int64
             * @description In `lost`: the first tag.
             */
            from?: number | null;
            /**
             * Format: int64
             * @description In `lost`: the last tag.
             */
            to?: number | null;
            status?: components["schemas"]["LeaseStatus"] | null;
            problem?: components["schemas"]["Problem"] | null;
        };
        /** @description The settings of a queue. Durations are in milliseconds. A change applies to the messages that the queue already holds. */
        QueueSettings: {
            /**
             * Format: int64
             * @description How long a lease lasts unless the consumer asks for another duration: at most 12 hours, and 30 s by default.
             *     A running lease gets a new value at its next extension.
             */
            lease_ms: number;
            /**
             * Format: int64
             * @description How long a consumer keeps its leases after its server has failed: 10 s by default. If its own connection
             *     closes, a short fixed limit applies too.
             */
            grace_ms: number;
            /**
             * Format: int64
             * @description A message expires this long after it entered the queue, or earlier if its own TTL says so. Unset by default.
             */
            ttl_ms?: number | null;
            /**
             * Format: int64
             * @description Maximum number of messages, including leased and delayed ones. If unset, the cluster's quota applies.
             */
            max_messages?: number | null;
            /**
             * Format: int64
             * @description Maximum size of the messages in bytes. Each counts 256 bytes more than its content. If unset, the cluster's
             *     quota applies.
             */
            max_bytes?: number | null;
            /** @description What happens when the queue is full. By default it rejects the message. Leased messages are never dropped. */
            overflow: components["schemas"]["Overflow"];
            /** @description A paused queue accepts messages but leases none. Existing leases continue. */
            paused: boolean;
            rate_limit?: components["schemas"]["RateLimit"] | null;
            /**
             * Format: int64
             * @description Maximum number of messages that are leased at once, across all consumers. Running leases continue if it is
             *     lowered. Unset by default.
             */
            concurrency_limit?: number | null;
            /**
             * Format: int64
             * @description How long the queue keeps how a job ended, and its result. If unset, as by default, it keeps nothing and
             *     deletes what it has kept.
             */
            result_ttl_ms?: number | null;
            /**
             * Format: int64
             * @description The queue leases nothing while its results have this many bytes. Each job counts 64 bytes more than its
             *     result and its error. If unset, the cluster's quota for inboxes applies.
             */
            max_result_bytes?: number | null;
            /**
             * Format: int64
             * @description A job that workers have declined, because they do not know its task or its arguments, is dead-lettered once no
             *     worker has been able to take it for this long. If unset, that is one day.
             */
            decline_timeout_ms?: number | null;
            /**
             * Format: int64
             * @description Maximum number of jobs of one group that are ready or leased at once. The others count as blocked. Jobs without a
             *     group are not limited. Unset by default.
             */
            group_concurrency_limit?: number | null;
            /**
             * @description Whether a user who may neither consume nor manage the queue sees only the jobs that it has sent, and their results.
             *     It is on in a new queue, and off in one from release 0.2.
             */
            private_jobs: boolean;
            default_task?: components["schemas"]["Name"] | null;
            /**
             * @description Whether each user has unique keys of its own, so that the calls of different users are never merged. Off by default.
             *     Jobs that were sent before a change keep their keys.
             */
            unique_per_user: boolean;
            /**
             * @description Whether the queue deletes its oldest results when they reach `max_result_bytes`, instead of leasing nothing. It keeps
             *     each for at least a second, for the callers that wait for it, and for as long as another job needs it. Off by default.
             */
            drop_oldest_results: boolean;
            /**
             * Format: int64
             * @description An attempt that has run for this long fails, and its worker is told to stop it. The job is retried once the worker
             *     has confirmed that, or its lease has ended. It also applies to the attempts that are running. Unset by default.
             */
            job_timeout_ms?: number | null;
            /**
             * Format: int64
             * @description How long the queue keeps a cancelled job, so that it can be retried. If unset, that is one hour.
             */
            cancelled_ttl_ms?: number | null;
            /**
             * Format: int64
             * @description The message is dead-lettered when this many attempts have failed. `null` retries without limit. With 1, a queue never
             *     starts a job twice: one that was running when its worker died or stopped is dead-lettered too.
             */
            max_attempts?: number | null;
            /**
             * Format: int64
             * @description The delay after the first failed attempt, in milliseconds. It doubles with each further one.
             */
            backoff_ms: number;
            /**
             * Format: int64
             * @description The longest delay that the backoff reaches, in milliseconds.
             */
            max_backoff_ms: number;
            /**
             * Format: int32
             * @description Each delay is shortened by a pseudo-random part of up to this many percent, so that messages that fail together
             *     do not return together.
             */
            jitter_percent: number;
            /** @description The chosen dead-letter queue, or `null` for the default one. It is created if it is missing when needed. */
            dead_letter_queue?: string | null;
        };
        /**
         * @description Settings for a queue. Omitted ones keep their value, which in a new queue is the default.
         * @example {
         *       "max_attempts": 5
         *     }
         */
        QueueSettingsRequest: {
            /**
             * Format: int64
             * @description A message is dead-lettered when this many attempts have failed. Null retries without limit.
             */
            max_attempts?: number | null;
            /**
             * Format: int64
             * @description The delay after the first failed attempt in milliseconds. It doubles with each further one.
             */
            backoff_ms?: number | null;
            /**
             * Format: int64
             * @description The longest delay that the backoff reaches, in milliseconds.
             */
            max_backoff_ms?: number | null;
            /**
             * Format: int64
             * @description Each delay of the backoff is shortened by a pseudo-random part of up to this many percent.
             */
            jitter_percent?: number | null;
            /** @description An existing queue that takes the dead-lettered messages. Null for a default one, created when first needed. */
            dead_letter_queue?: string | null;
            /**
             * Format: int64
             * @description How long a lease lasts unless the consumer asks for another duration: at most 12 hours, and 30 s by default. A running lease gets a new value at its next extension. In milliseconds.
             */
            lease_ms?: number | null;
            /**
             * Format: int64
             * @description How long a consumer keeps its leases after its server has failed: 10 s by default. If its own connection closes, a short fixed limit applies too. In milliseconds.
             */
            grace_ms?: number | null;
            /**
             * Format: int64
             * @description A message expires this long after it entered the queue, or earlier if its own TTL says so. Unset by default. In milliseconds. Null unsets it.
             */
            ttl_ms?: number | null;
            /**
             * Format: int64
             * @description Maximum number of messages, including leased and delayed ones. If unset, the cluster's quota applies. Null unsets it.
             */
            max_messages?: number | null;
            /**
             * Format: int64
             * @description Maximum size of the messages in bytes. Each counts 256 bytes more than its content. If unset, the cluster's quota applies. Null unsets it.
             */
            max_bytes?: number | null;
            overflow?: components["schemas"]["Overflow"] | null;
            /** @description A paused queue accepts messages but leases none. Existing leases continue. */
            paused?: boolean | null;
            rate_limit?: components["schemas"]["RateLimitRequest"] | null;
            /**
             * Format: int64
             * @description Maximum number of messages that are leased at once, across all consumers. Running leases continue if it is lowered. Unset by default. Null unsets it.
             */
            concurrency_limit?: number | null;
            /**
             * Format: int64
             * @description How long the queue keeps how a job ended, and its result. If unset, as by default, it keeps nothing and deletes what it has kept. In milliseconds. Null unsets it.
             */
            result_ttl_ms?: number | null;
            /**
             * Format: int64
             * @description The queue leases nothing while its results have this many bytes. Each job counts 64 bytes more than its result and its error. If unset, the cluster's quota for inboxes applies. Null unsets it.
             */
            max_result_bytes?: number | null;
            /**
             * Format: int64
             * @description A job that workers have declined, because they do not know its task or its arguments, is dead-lettered once no worker has been able to take it for this long. If unset, that is one day. In milliseconds. Null unsets it.
             */
            decline_timeout_ms?: number | null;
            /**
             * Format: int64
             * @description Maximum number of jobs of one group that are ready or leased at once. The others count as blocked. Jobs without a group are not limited. Unset by default. Null unsets it.
             */
            group_concurrency_limit?: number | null;
            /** @description Whether a user who may neither consume nor manage the queue sees only the jobs that it has sent, and their results. It is on in a new queue, and off in one from release 0.2. */
            private_jobs?: boolean | null;
            /** @description The task that workers run for a message without the header `task`, such as a reading from a topic. It is called with the message's payload and topic. Unset by default. Null unsets it. */
            default_task?: string | null;
            /** @description Whether each user has unique keys of its own, so that the calls of different users are never merged. Off by default. Jobs that were sent before a change keep their keys. */
            unique_per_user?: boolean | null;
            /** @description Whether the queue deletes its oldest results when they reach `max_result_bytes`, instead of leasing nothing. It keeps each for at least a second, for the callers that wait for it, and for as long as another job needs it. Off by default. */
            drop_oldest_results?: boolean | null;
            /**
             * Format: int64
             * @description An attempt that has run for this long fails, and its worker is told to stop it. The job is retried once the worker has confirmed that, or its lease has ended. It also applies to the attempts that are running. Unset by default. In milliseconds. Null unsets it.
             */
            job_timeout_ms?: number | null;
            /**
             * Format: int64
             * @description How long the queue keeps a cancelled job, so that it can be retried. If unset, that is one hour. In milliseconds. Null unsets it.
             */
            cancelled_ttl_ms?: number | null;
        };
        /** @description A message in a queue, and its state. */
        QueuedMessage: components["schemas"]["Delivery"] & {
            /** @description Its state. */
            state: components["schemas"]["MessageState"];
            /**
             * Format: date-time
             * @description When a retrying message becomes ready, in RFC 3339.
             */
            retry_at?: string | null;
        };
        /** @description A page of a queue's messages. */
        QueuedMessages: {
            /**
             * Format: int64
             * @description The id of the queue that the offsets belong to.
             */
            queue_id: number;
            /** @description The messages, in offset order. */
            messages: components["schemas"]["QueuedMessage"][];
            /** @description Whether another page follows. */
            more: boolean;
        };
        /** @description A page of queues. */
        Queues: {
            /** @description The queues, in name order. */
            queues: components["schemas"]["Queue"][];
            /** @description Whether another page follows. */
            more: boolean;
        };
        /**
         * @description A change to the cluster's quotas. Omitted fields keep their values.
         * @example {
         *       "inbox_bytes": 1073741824
         *     }
         */
        QuotaChanges: {
            /**
             * Format: int64
             * @description Maximum size in bytes of an inbox, a queue or a retained topic that has no limit of its own.
             */
            inbox_bytes?: number | null;
            /**
             * Format: int64
             * @description The same as a number of messages. Null removes the limit.
             */
            inbox_messages?: number | null;
            /**
             * Format: int64
             * @description Maximum number of registered clients.
             */
            clients?: number | null;
            /**
             * Format: int64
             * @description Maximum number of open producers per client.
             */
            producers_per_client?: number | null;
            /**
             * Format: int64
             * @description Maximum number of sends awaiting a publish ack, per producer.
             */
            producer_max_in_flight?: number | null;
            /**
             * Format: int64
             * @description Time after which an idle producer is closed, in milliseconds.
             */
            producer_idle_ms?: number | null;
            /**
             * Format: int64
             * @description How long an idempotency key is remembered, in milliseconds. It applies to the stored keys as well.
             */
            idempotency_window_ms?: number | null;
            /**
             * Format: int64
             * @description Maximum number of bytes that all namespaces together may store. Null removes the limit.
             */
            storage_bytes?: number | null;
            /**
             * Format: int64
             * @description Maximum size in bytes up to which publishes are stored for one MQTT session that is offline. Null removes the limit.
             */
            offline_session_bytes?: number | null;
            /**
             * Format: int64
             * @description Maximum size in bytes for all offline sessions together, with the messages that are held for suspended routes.
             */
            offline_bytes?: number | null;
            offline_when_full?: components["schemas"]["WhenFull"] | null;
            /** @description Whether messages are stored for an offline session that would receive them at QoS 0. */
            offline_qos0?: boolean | null;
        };
        /** @description Limits that are part of the replicated state, because every server must enforce them identically. */
        Quotas: {
            /**
             * Format: int64
             * @description Like `inbox_bytes`, as a number of messages. No limit is `u64::MAX`, which is null in JSON.
             */
            inbox_messages?: number | null;
            /**
             * Format: int64
             * @description Maximum size in bytes of an inbox, a queue or a retained topic that has no limit of its own. Each message counts
             *     256 bytes more than its content.
             */
            inbox_bytes: number;
            /**
             * Format: int32
             * @description Maximum number of open producers per client.
             */
            producers_per_client: number;
            /**
             * Format: int32
             * @description Maximum number of sends per producer whose publish ack is unconfirmed.
             */
            producer_max_in_flight: number;
            /**
             * Format: int64
             * @description Maximum number of registered clients.
             */
            clients: number;
            /**
             * Format: int64
             * @description Time after which an idle producer is closed, in milliseconds.
             */
            producer_idle_ms: number;
            /**
             * Format: int64
             * @description Time for which an idempotency key deduplicates, in milliseconds.
             */
            idempotency_window_ms: number;
            /**
             * Format: int64
             * @description Maximum number of bytes that all namespaces together may store, if there is one.
             */
            storage_bytes?: number | null;
            /**
             * Format: int64
             * @description Maximum size in bytes up to which publishes are stored for one MQTT session that is offline. A shared subscription
             *     whose members are all offline counts as one session. No limit is `u64::MAX`, which is null in JSON.
             */
            offline_session_bytes?: number | null;
            /**
             * Format: int64
             * @description The same for all offline sessions together, with the messages that are held for suspended routes. Each gets a share of it.
             */
            offline_bytes: number;
            /** @description What a publish at QoS 1 or 2 does if an offline session has reached one of its limits. */
            offline_when_full: components["schemas"]["WhenFull"];
            /** @description Whether messages are stored for an offline session that would receive them at QoS 0. */
            offline_qos0: boolean;
        };
        /** @description An inclusive range of offsets. */
        Range: {
            /**
             * Format: int64
             * @description The first offset.
             */
            from: number;
            /**
             * Format: int64
             * @description The last offset.
             */
            to: number;
        };
        /**
         * @description A limit on the leases that a queue grants to all of its consumers together. It is a token bucket: in any period, the
         *     queue grants at most `burst` leases more than `count` per `per_ms` allow.
         */
        RateLimit: {
            /**
             * Format: int32
             * @description Number of leases in each period: 1 to a million.
             */
            count: number;
            /**
             * Format: int64
             * @description The period in milliseconds: 1 ms to 31 days.
             */
            per_ms: number;
            /**
             * Format: int32
             * @description Number of leases that a queue which was idle may grant at once: 1 to a million.
             */
            burst: number;
        };
        /**
         * @description A token bucket: in any period, the queue grants at most `burst` leases more than `count` per `per_ms` allow.
         * @example {
         *       "count": 50,
         *       "per_ms": 1000
         *     }
         */
        RateLimitRequest: {
            /**
             * Format: int64
             * @description Number of leases in each period.
             */
            count: number;
            /**
             * Format: int64
             * @description The period in milliseconds.
             */
            per_ms: number;
            /**
             * Format: int64
             * @description Number of leases that an idle queue may grant at once. Defaults to what the limit allows in 200 ms, and at least 1.
             */
            burst?: number | null;
        };
        /** @description The payload, which is stored byte for byte. It may have any content type, not only JSON. */
        RawPayload: unknown;
        /** @description The result of running jobs now. */
        Readied: {
            /**
             * Format: int64
             * @description Number of jobs that no longer wait for their time.
             */
            readied: number;
        };
        /**
         * @description A request to lease messages.
         * @example {
         *       "max_messages": 10
         *     }
         */
        ReceiveRequest: {
            /**
             * Format: int64
             * @description Maximum number of messages. Defaults to 1. A response holds at most 1 MiB of payloads, or a single message.
             */
            max_messages?: number | null;
            /**
             * Format: int64
             * @description The duration of the leases in milliseconds. Defaults to the queue's.
             */
            lease_ms?: number | null;
            /** @description The worker's name in listings. Requests with the same `name`, `host` and `pid` count as one worker. */
            name?: string | null;
            /** @description The host name of the worker's machine. Defaults to the address that the request comes from. */
            host?: string | null;
            /**
             * Format: int64
             * @description The id of the worker's process.
             */
            pid?: number | null;
        };
        /**
         * @description Which messages to move out of a dead-letter queue, and where.
         * @example {}
         */
        RedriveRequest: {
            /** @description The queue to move the messages to. By default each returns to its origin. */
            to?: string | null;
            /**
             * Format: int64
             * @description The first offset to move. Defaults to the start of the queue.
             */
            from?: number | null;
            /**
             * Format: int64
             * @description The last offset to move. Defaults to the current end of the queue.
             */
            up_to?: number | null;
        };
        /** @description The result of a redrive. */
        Redriven: {
            /**
             * Format: int64
             * @description Number of messages that were moved.
             */
            moved: number;
            /**
             * Format: int64
             * @description Number of messages that stay, because they have no origin or their destination is missing or full.
             */
            skipped: number;
        };
        /**
         * @description A request to register a client.
         * @example {
         *       "name": "alice"
         *     }
         */
        RegisterRequest: {
            /**
             * @description The client's name.
             * @example alice
             */
            name: string;
            /**
             * @description The server to assign it to. Defaults to its current server, or for a new client to the server handling the
             *     request.
             */
            server?: string | null;
        };
        /** @description Identifies a release among those of one user. */
        ReleaseName: {
            /** @description The application, or null if it has no name. */
            application?: string | null;
            /** @description A version, a commit, or a hash of what the release declares. */
            release: string;
        };
        /**
         * @description A release of which a process is running.
         * @example {
         *       "application": "shop",
         *       "queues": [
         *         "jobs"
         *       ],
         *       "release": "1.4.0"
         *     }
         */
        ReleaseRequest: {
            /** @description The application's name, if it has one. */
            application?: string | null;
            /** @description A version, a commit, or a hash of what the release declares. */
            release: string;
            /** @description Its queues, by which an application without a name is recognized. The caller needs `send` or `consume` on the first. */
            queues: string[];
        };
        /** @description A page of releases. */
        Releases: {
            /** @description The releases, oldest first. */
            releases: components["schemas"]["ApplicationRelease"][];
            /** @description Whether another page follows. */
            more: boolean;
        };
        /** @description A remote that the caller may use. */
        Remote: {
            /** @description Its name. */
            name: components["schemas"]["Name"];
            /** @description Its protocol. */
            kind: components["schemas"]["RemoteKind"];
            /** @description The `host:port` of its servers. */
            addresses: string[];
            /** @description Whether connections to it use TLS. */
            tls: boolean;
        };
        /**
         * @description The protocol of a remote.
         * @enum {string}
         */
        RemoteKind: "restante" | "mqtt";
        /** @description The remotes that the caller may use. */
        Remotes: {
            /** @description The remotes, in name order. */
            remotes: components["schemas"]["Remote"][];
        };
        /** @description The result of a purge, a deletion or a cancellation. */
        Removed: {
            /**
             * Format: int64
             * @description Number of messages that were removed.
             */
            removed: number;
        };
        /** @description The result of disconnecting a consumer. */
        Requeued: {
            /**
             * Format: int64
             * @description Number of jobs that the consumer held.
             */
            requeued: number;
        };
        /**
         * @description A kind of stored object. Deleting a user or a namespace removes its objects in this order.
         * @enum {string}
         */
        Resource: "sessions" | "producers" | "consumers" | "reply-inboxes" | "subscriptions" | "dead-letter-routes" | "schedules" | "cursors" | "clients" | "queues" | "retained-topics" | "topics" | "last-values" | "idempotency-keys" | "delayed-messages" | "users" | "roles" | "tokens" | "operation-results";
        /** @description The objects of one kind. */
        ResourceUsage: {
            /** @description The kind. */
            kind: components["schemas"]["Resource"];
            /**
             * Format: int64
             * @description Their number.
             */
            count: number;
            /**
             * Format: int64
             * @description What they count against storage quotas, in bytes.
             */
            bytes: number;
            /**
             * Format: int64
             * @description How many there may be, given what others hold now.
             */
            limit?: number | null;
        };
        /** @description A page of the tree of retained MQTT messages. */
        RetainedEntries: {
            /** @description The topics and branches, in name order. */
            entries: components["schemas"]["RetainedEntry"][];
            /** @description Whether more follow. */
            more: boolean;
        };
        /** @description A topic that has a last value, which MQTT calls a retained message, or a branch of such topics. */
        RetainedEntry: {
            /** @description The topic. For a branch, it is the filter that matches its topics, such as `home.kitchen.>`. */
            name: string;
            /**
             * Format: int64
             * @description The size of the message with its headers in bytes, or null for a branch.
             */
            bytes?: number | null;
        };
        /** @description A page of retained messages. */
        RetainedMessages: {
            /**
             * Format: int64
             * @description The client's registration id.
             */
            registration: number;
            /** @description The messages, in offset order. */
            messages: components["schemas"]["Delivery"][];
            /**
             * Format: int64
             * @description The `from` of the next page, if there is one.
             */
            next?: number | null;
        };
        /**
         * @description Which messages a retained topic keeps. The oldest are removed first. A change applies to the stored messages.
         * @example {
         *       "max_age_ms": 86400000
         *     }
         */
        Retention: {
            /**
             * Format: int64
             * @description A message is removed this many milliseconds after it was published. `null` means no limit.
             */
            max_age_ms?: number | null;
            /**
             * Format: int64
             * @description Maximum number of messages, or `null` for the cluster's quota for inboxes.
             */
            max_messages?: number | null;
            /**
             * Format: int64
             * @description Maximum size of the messages in bytes, or `null` for the cluster's quota for inboxes. Each message counts 256
             *     bytes more than its content.
             */
            max_bytes?: number | null;
            /** @description Keep only the last message of each key. Messages without a key are all kept. */
            last_per_key?: boolean;
        };
        /**
         * @description What happens to a message after a failed attempt. An attempt fails by a nack for a retry, or because a consumer that
         *     held no other message had started it and then died or let its lease expire.
         */
        RetryPolicy: {
            /**
             * Format: int64
             * @description The message is dead-lettered when this many attempts have failed. `null` retries without limit. With 1, a queue never
             *     starts a job twice: one that was running when its worker died or stopped is dead-lettered too.
             */
            max_attempts?: number | null;
            /**
             * Format: int64
             * @description The delay after the first failed attempt, in milliseconds. It doubles with each further one.
             */
            backoff_ms: number;
            /**
             * Format: int64
             * @description The longest delay that the backoff reaches, in milliseconds.
             */
            max_backoff_ms: number;
            /**
             * Format: int32
             * @description Each delay is shortened by a pseudo-random part of up to this many percent, so that messages that fail together
             *     do not return together.
             */
            jitter_percent: number;
            /** @description The chosen dead-letter queue, or `null` for the default one. It is created if it is missing when needed. */
            dead_letter_queue?: string | null;
        };
        /**
         * @description Changes to an inbox's retry policy. Omitted settings keep their value.
         * @example {
         *       "max_attempts": 5
         *     }
         */
        RetryPolicyRequest: {
            /**
             * Format: int64
             * @description A message is dead-lettered when this many attempts have failed. Null retries without limit.
             */
            max_attempts?: number | null;
            /**
             * Format: int64
             * @description The delay after the first failed attempt in milliseconds. It doubles with each further one.
             */
            backoff_ms?: number | null;
            /**
             * Format: int64
             * @description The longest delay that the backoff reaches, in milliseconds.
             */
            max_backoff_ms?: number | null;
            /**
             * Format: int64
             * @description Each delay of the backoff is shortened by a pseudo-random part of up to this many percent.
             */
            jitter_percent?: number | null;
            /** @description An existing queue that takes the dead-lettered messages. Null for a default one, created when first needed. */
            dead_letter_queue?: string | null;
        };
        /** @description A named set of permissions. */
        Role: {
            /** @description The role's name. */
            name: string;
            /** @description Its permissions. */
            permissions: string[];
            /** @description Whether every namespace has it. Such a role cannot be changed. */
            built_in: boolean;
        };
        /**
         * @description The name of a role.
         * @example app
         */
        RoleName: string;
        /** @description A page of roles. */
        Roles: {
            /** @description The roles, in name order. */
            roles: components["schemas"]["Role"][];
            /** @description Whether more follow. Pass the last name as `after` to get them. */
            more: boolean;
        };
        /** @description A schedule. A listing has no payloads and headers, and neither does a caller who may only monitor the destination. */
        Schedule: {
            /** @description The schedule's name. */
            name: string;
            /** @description Its cron expression, unless it has an interval. */
            cron?: string | null;
            /** @description The time zone of `cron`. */
            zone?: string | null;
            /**
             * Format: int64
             * @description Its interval in milliseconds, unless it has a cron expression.
             */
            every_ms?: number | null;
            /** @description The queue or the topic. */
            to: components["schemas"]["Destination"];
            /** @description The exact payload, if it is valid UTF-8 and not empty. */
            payload?: string | null;
            /** @description The payload again as a JSON value, if the content type is JSON. */
            payload_json?: unknown;
            /** @description The payload in base64, if it is not valid UTF-8. */
            payload_base64?: string | null;
            /** @description The headers of each message. */
            headers: {
                [key: string]: string;
            };
            /** @description The key of each message, which is the value of its `message-key` header. */
            key?: string | null;
            /** @description The group of each message, which is the value of its `message-group` header. */
            group?: string | null;
            /**
             * Format: int32
             * @description The priority of each message.
             */
            priority: number;
            /**
             * Format: int64
             * @description The time to live of each message, in milliseconds.
             */
            ttl_ms?: number | null;
            /** @description What happens to missed occurrences. */
            missed: components["schemas"]["MissedPolicy"];
            /**
             * Format: int64
             * @description An occurrence that is later than this many milliseconds is missed.
             */
            missed_after_ms: number;
            /** @description What happens while the previous job has not ended. */
            overlap: components["schemas"]["OverlapPolicy"];
            /** @description What it has done so far. */
            status: components["schemas"]["ScheduleStatus"];
            /** @description The users who have created, repeated or edited it. */
            owners: components["schemas"]["ObjectOwner"][];
            /** @description The next occurrences in RFC 3339: five, or in a listing one. Empty if it is paused. */
            next: string[];
            /** @description Where `cron` means something else in other schedulers, and how to write it unambiguously. */
            warnings?: string[];
        };
        /**
         * @description What a schedule sends, and when. Give either `cron` or `every_ms`. The payload and the headers may have 12 KiB.
         * @example {
         *       "cron": "0 3 * * *",
         *       "payload": "report",
         *       "to": {
         *         "queue": "jobs"
         *       },
         *       "zone": "Europe/Paris"
         *     }
         */
        ScheduleRequest: {
            /** @description A cron expression: five fields from the minute to the day of the week, or six with the second first. */
            cron?: string | null;
            /** @description The time zone of `cron`: a name from the IANA database. Defaults to `UTC`. */
            zone?: string | null;
            /**
             * Format: int64
             * @description An interval in milliseconds. The schedule is due at its multiples since the Unix epoch.
             */
            every_ms?: number | null;
            /** @description A queue or a topic. */
            to: components["schemas"]["Destination"];
            /** @description A text payload. The default is an empty one. */
            payload?: string | null;
            /** @description A JSON payload, stored as it is written here. The content type defaults to `application/json`. */
            payload_json?: unknown;
            /**
             * Format: byte
             * @description A binary payload, in base64.
             */
            payload_base64?: string | null;
            /** @description The payload's media type. Stored as the `content-type` header. */
            content_type?: string | null;
            /** @description Further headers. Each message also gets `schedule-name` and `schedule-time`. */
            headers?: {
                [key: string]: string;
            } | null;
            /** @description The key of each message. */
            key?: string | null;
            /** @description The group of each message. */
            group?: string | null;
            /**
             * Format: int64
             * @description The priority of each message. Defaults to 0.
             */
            priority?: number | null;
            /**
             * Format: int64
             * @description The time to live of each message, in milliseconds.
             */
            ttl_ms?: number | null;
            missed?: components["schemas"]["MissedPolicy"] | null;
            /**
             * Format: int64
             * @description An occurrence that is later than this many milliseconds is missed. Defaults to a minute.
             */
            missed_after_ms?: number | null;
            overlap?: components["schemas"]["OverlapPolicy"] | null;
        };
        /** @description The message that a schedule has sent on request. */
        ScheduleRun: {
            /**
             * Format: int64
             * @description The message's id. In a queue it is the id of the job.
             */
            message_id: number;
        };
        /** @description What a schedule has done so far. */
        ScheduleStatus: {
            /** @description A paused schedule has no occurrences, so it misses none. */
            paused: boolean;
            /**
             * Format: date-time
             * @description Every occurrence up to this instant was sent or left out, in RFC 3339.
             */
            handled_up_to: string;
            /**
             * Format: date-time
             * @description The instant for which it sent its last message, in RFC 3339.
             */
            last_at?: string | null;
            /**
             * Format: int64
             * @description The id of that message.
             */
            last_message_id?: number | null;
            /**
             * Format: int64
             * @description Number of messages that it has sent.
             */
            sent: number;
            /**
             * Format: int64
             * @description Number of missed occurrences that were left out.
             */
            missed: number;
            /**
             * Format: int64
             * @description Number of occurrences that were left out because the previous job had not ended.
             */
            overlapped: number;
            blocked?: components["schemas"]["Problem"] | null;
            declared_by?: components["schemas"]["ReleaseName"] | null;
            omitted_by?: components["schemas"]["ReleaseName"] | null;
        };
        /** @description A page of schedules. */
        Schedules: {
            /** @description The schedules, in name order. */
            schedules: components["schemas"]["Schedule"][];
            /** @description Whether another page follows. */
            more: boolean;
        };
        /** @description A WebSocket frame that sends a message as the inbox's client. */
        SendFrame: {
            /** @description `send` */
            type: string;
            /** @description Any JSON value up to 1 KiB, which the response repeats. */
            id?: unknown;
            /** @description Makes a retry safe, like the header `Idempotency-Key`. */
            idempotency_key?: string | null;
            /** @description Whether to request a delivery receipt. */
            receipt?: boolean | null;
            /** @description The destination. */
            to: components["schemas"]["Destination"];
            /** @description A text payload. One of `payload`, `payload_json` and `payload_base64` is required. */
            payload?: string;
            /**
             * @description A JSON payload, stored as it is written here. The content type defaults to `application/json`. If
             *     `payload` is given too, as in a received message, both must have the same value, and that is stored.
             */
            payload_json?: unknown;
            /**
             * Format: byte
             * @description A binary payload, in base64.
             */
            payload_base64?: string;
            /** @description The payload's media type, such as `text/markdown`. Stored as the `content-type` header. */
            content_type?: string | null;
            /** @description Further headers, up to 16 KiB in total. */
            headers?: {
                [key: string]: string;
            } | null;
            /**
             * @description The message's key. A queue leases the messages of one key one at a time and in order, and a retained
             *     topic can keep only the last one. Stored as the `message-key` header.
             */
            key?: string | null;
            /**
             * @description The message's group, such as a customer. Within a priority, a queue serves the groups in turn. Stored as
             *     the `message-group` header.
             */
            group?: string | null;
            /**
             * Format: int64
             * @description A queue leases higher priorities first, except among messages with the same key. Defaults to 0.
             */
            priority?: number | null;
            /** @description Reject a publish that matches no subscription, unless the topic is retained. */
            mandatory?: boolean | null;
            /**
             * Format: int64
             * @description Time to live in milliseconds, counted from when the message is due.
             */
            ttl_ms?: number | null;
            /**
             * Format: int64
             * @description Delay in milliseconds before the message is due.
             */
            delay_ms?: number | null;
            /**
             * Format: date-time
             * @description When the message is due, in RFC 3339; at once if that has passed. Excludes `delay_ms`.
             */
            deliver_at?: string | null;
            unique?: components["schemas"]["UniqueRequest"] | null;
            debounce?: components["schemas"]["DebounceRequest"] | null;
            wait?: components["schemas"]["WaitRequest"] | null;
            awaited_by?: components["schemas"]["JobRefRequest"] | null;
        };
        /** @description A server, as seen by the responding server. */
        Server: {
            /** @description The server's name. */
            name: string;
            /** @description Its address, as `host:port`. */
            address: string;
            /** @description Whether it is a voter. */
            voter: boolean;
            /** @description Its `--zone`, or null. */
            zone?: string | null;
            /** @description Whether the responding server was recently in contact with it. */
            reachable: boolean;
            /**
             * Format: int64
             * @description How many log entries it is behind. Known only to the leader.
             */
            lag?: number | null;
            /**
             * Format: int64
             * @description Milliseconds by which its wall clock is ahead of the cluster's; negative if behind. Known only to the leader.
             */
            clock_skew_ms?: number | null;
            /** @description Whether it is drained. */
            drained: boolean;
            /** @description What lowers its rank, as far as the responding server knows. The worst is last. */
            impairments: components["schemas"]["Impairment"][];
            /** @description Why it is unreachable, or what the link to it loses. */
            problem?: string | null;
            /**
             * Format: int64
             * @description Bytes sent to it by the responding server.
             */
            sent_bytes: number;
            /**
             * Format: int64
             * @description Bytes received from it on connections that the responding server opened.
             */
            received_bytes: number;
        };
        /** @description Settles leases, reports starts or changes the prefetch. It is answered by `settled`. */
        SettleFrame: {
            /** @description The kind of frame. */
            type: string;
            /** @description Any JSON value up to 1 KiB, which the response repeats. */
            id?: unknown;
            /**
             * Format: int64
             * @description The highest tag that a handler has been given.
             */
            started?: number | null;
            prefetch?: components["schemas"]["PrefetchRequest"] | null;
            /** @description Ascending and disjoint ranges of leases, and what to do with them. */
            settlements?: components["schemas"]["SettlementRequest"][] | null;
        };
        /** @description The result of an ack, a nack, an extension or a commit. */
        Settled: {
            /** @description What became of the delivery. */
            status: components["schemas"]["LeaseStatus"];
            /**
             * Format: int64
             * @description With `send`: the id of the first message. The others have the following ids, one for each destination. Missing if
             *     the delivery was acked before.
             */
            message_id?: number | null;
            /**
             * Format: int32
             * @description With `send`: the number of copies that inboxes and queues received. Missing if the delivery was acked before.
             */
            inboxes?: number | null;
            /**
             * Format: int32
             * @description With `send`: the number of subscribers that were skipped because they were full.
             */
            full?: number | null;
            /** @description True if this request sent nothing, because an earlier one had acked the delivery. */
            duplicate?: boolean | null;
        };
        /**
         * @description What to do with leases.
         * @enum {string}
         */
        SettlementAction: "ack" | "retry" | "release" | "postpone" | "dead_letter" | "extend" | "progress" | "return" | "decline";
        /** @description What to do with the leases that have consecutive tags. */
        SettlementRequest: {
            /**
             * Format: int64
             * @description The first tag. It must be above those of the previous settlement.
             */
            from: number;
            /**
             * Format: int64
             * @description The last tag. Defaults to `from`, which a result or a progress requires.
             */
            to?: number | null;
            /** @description What to do. */
            action: components["schemas"]["SettlementAction"];
            /** @description For `ack`: the job's result as text, up to 256 KiB. */
            result?: string | null;
            /** @description For `ack`: the result as a JSON value, stored as it is written here. */
            result_json?: unknown;
            /**
             * Format: byte
             * @description For `ack`: a binary result, in base64.
             */
            result_base64?: string | null;
            /**
             * Format: int64
             * @description The delay in milliseconds. Required for `postpone`. For `retry` it replaces the backoff.
             */
            delay_ms?: number | null;
            /** @description For a nack: why the attempt failed. The first 8 KiB are stored for one tag, and 256 bytes for several. */
            reason?: string | null;
            /**
             * Format: int64
             * @description For `retry`: the number of failed attempts after which the message is dead-lettered, in place of the retry policy's.
             */
            max_attempts?: number | null;
            /**
             * @description For `decline`: identifies the worker's code. No consumer that has named the same build gets the job again. Without it,
             *     that holds only for this consumer.
             */
            build?: string | null;
            /**
             * Format: int64
             * @description For `extend`: the new deadline, in milliseconds from now. Defaults to the duration of a new lease.
             */
            lease_ms?: number | null;
            /** @description Required for `progress`: any text, up to 256 bytes. */
            progress?: string | null;
        };
        /** @description A shared object with its owners, in words. */
        SharedObject: {
            /** @description `subscription`, `binding`, `schedule`, `dead_letter_queue`, `dead_letter_exchange`, `exchange`, `queue`, `topic` or `bridge`. */
            kind: string;
            /** @description The object in words. */
            description: string;
            /** @description Its owners. The first is charged for it. */
            owners: components["schemas"]["ObjectOwner"][];
            /** @description Whether it is deleted with its last owner. */
            ends_with_owners: boolean;
        };
        /** @description A page of the objects that a user owns. */
        SharedObjects: {
            /** @description The objects, by kind and name. */
            objects: components["schemas"]["SharedObject"][];
            /** @description The `after` of the next page, if there is one. */
            next?: string | null;
        };
        /** @description A WebSocket frame. */
        SocketFrames: {
            /**
             * @description From the server: `inbox`, `message`, `acked`, `nacked`, `sent` or `problem`. From the client: `ack`, `nack` or
             *     `send`.
             */
            type: string;
        };
        /**
         * @description A place in a retained topic. Give at most one field; the default is the oldest retained message.
         * @example {
         *       "start": "earliest"
         *     }
         */
        StartRequest: {
            start?: components["schemas"]["TopicEnd"] | null;
            /**
             * Format: int64
             * @description This offset, which may be at most one past the last.
             */
            offset?: number | null;
            /**
             * Format: date-time
             * @description The first message that was published at or after this instant, in RFC 3339.
             */
            time?: string | null;
            /** @description Where an earlier read ended. */
            bookmark?: string | null;
        };
        /** @description The messages of an inbox, a queue, a retained topic or a cursor. */
        Stats: {
            /**
             * Format: int64
             * @description Messages that can be delivered now.
             */
            ready: number;
            /**
             * Format: int64
             * @description Messages that are leased, or within the prefetch window of an inbox's consumer.
             */
            in_flight: number;
            /**
             * Format: int64
             * @description Messages that wait for an earlier one with the same key, for the concurrency limit of their group, or for the end of a
             *     pause of their task or group.
             */
            blocked: number;
            /**
             * Format: int64
             * @description Messages that wait for their next attempt.
             */
            retrying: number;
            /**
             * Format: int64
             * @description Messages that have not entered yet: those that are not due, and the jobs that wait for other jobs. A queue also reports
             *     the latter as `waiting`.
             */
            delayed: number;
            /**
             * Format: int64
             * @description Size of the contents, in bytes. 0 for a cursor.
             */
            bytes: number;
            /**
             * Format: int64
             * @description How long the oldest message has been here, in milliseconds, or `null` if there is no message.
             */
            oldest_age_ms?: number | null;
            /**
             * Format: int32
             * @description Number of consumers that are attached, and of a queue's pollers.
             */
            consumers: number;
            /**
             * Format: int32
             * @description How many of `consumers` are workers that poll a queue, and so have no lasting connection.
             */
            pollers: number;
            /** @description The totals since creation. */
            counters: components["schemas"]["MessageCounters"];
            /**
             * Format: int64
             * @description Messages that are held undelivered, because the owners of their route are disabled or their logins have expired. They count
             *     as received when they are released.
             */
            suspended: number;
            /**
             * Format: int64
             * @description The rate at which messages came in.
             */
            received_per_minute: number;
            /**
             * Format: int64
             * @description The rate at which messages were acked.
             */
            acked_per_minute: number;
        };
        /** @description What the responding server itself knows about the cluster, and its counters. */
        Status: {
            /** @description The responding server's name. */
            server: string;
            /** @description Its software version. */
            version: string;
            /**
             * Format: int32
             * @description The cluster's feature level, or null before the server has loaded its state.
             */
            feature_level?: number | null;
            /**
             * Format: int32
             * @description The highest feature level that this server supports.
             */
            supported_feature_level: number;
            /** @description How many servers should vote: 3 or 5, or null before a server has loaded its state. */
            max_voters?: number | null;
            /** @description The cluster id, or null before bootstrap. */
            cluster?: string | null;
            /** @description `leader`, `follower`, `candidate`, `non_voter`, `joining`, `bootstrapping`, `starting` or `stopping`. */
            role: string;
            /** @description The leader, if the server has heard from one recently. */
            leader?: string | null;
            /**
             * Format: int64
             * @description The Raft term.
             */
            term: number;
            /** @description Whether the server serves clients and accepts sends. */
            ready: boolean;
            /**
             * Format: int64
             * @description Index of the last entry in its log.
             */
            last_index: number;
            /**
             * Format: int64
             * @description Index of the last committed entry.
             */
            committed_index: number;
            /**
             * Format: int64
             * @description Index of the last applied entry.
             */
            applied_index: number;
            /**
             * Format: int64
             * @description Index covered by the last checkpoint.
             */
            checkpoint_index: number;
            /**
             * Format: date-time
             * @description The cluster's clock in RFC 3339, or null before the server has applied an entry.
             */
            time?: string | null;
            /**
             * Format: int64
             * @description Elapsed time: milliseconds since the cluster's first entry, including outages.
             */
            elapsed_ms: number;
            /**
             * Format: int64
             * @description Number of registered clients.
             */
            clients: number;
            /**
             * Format: int64
             * @description Number of unacked messages.
             */
            backlog: number;
            /**
             * Format: int64
             * @description Size of the unacked messages in bytes.
             */
            backlog_bytes: number;
            /**
             * Format: int64
             * @description Number of native sessions on this server.
             */
            sessions: number;
            /**
             * Format: int64
             * @description Size of the WAL in bytes.
             */
            log_bytes: number;
            inbox_quota?: components["schemas"]["InboxQuota"] | null;
            memory?: components["schemas"]["Memory"] | null;
            disk?: components["schemas"]["Disk"] | null;
            /** @description The cluster's servers, in name order. */
            servers: components["schemas"]["Server"][];
            /** @description Current problems, one sentence each. */
            problems: string[];
            /** @description Counters since the server started. */
            counts: components["schemas"]["Counters"];
        };
        /** @description One object of an account. */
        StoredObject: {
            /** @description Identifies it among those of its kind and account, for paging and deleting. */
            key: string;
            /** @description Its name, or that of the client, queue, topic or user that it belongs to. */
            name: string;
            /** @description The filter of a subscription, the name of a cursor, or the target of a dead-letter route. */
            detail?: string | null;
            /**
             * Format: int64
             * @description What it counts against storage quotas, in bytes.
             */
            bytes: number;
            /** @description Whether it has no effect, because its user lacks a permission. */
            suspended: boolean;
        };
        /** @description A page of objects. */
        StoredObjects: {
            /** @description The objects. */
            objects: components["schemas"]["StoredObject"][];
            /** @description Whether more objects follow. */
            more: boolean;
        };
        /** @description A direct subscriber of a topic. */
        Subscriber: {
            /** @description The client's name. */
            client: string;
            /**
             * Format: int64
             * @description The client's registration id.
             */
            registration: number;
        };
        /** @description A page of a topic's subscribers. */
        Subscribers: {
            /** @description The subscribers, in registration order. */
            subscribers: components["schemas"]["Subscriber"][];
            /** @description Whether another page follows. */
            more: boolean;
        };
        /** @description A subscription of an inbox or a queue. */
        Subscription: {
            /** @description The client or the queue. */
            subscriber: components["schemas"]["Destination"];
            /** @description A topic, or a filter with wildcards. */
            filter: string;
            /**
             * @description What a publish does if the subscriber is full. The default of a queue is shown as `skip` while none of its owners may manage the
             *     filter.
             */
            when_full: components["schemas"]["WhenFull"];
            /** @description Whether a request has stated `when_full`. Otherwise a queue that skips keeps messages beyond its own limits, up to the cluster's. */
            is_stated: boolean;
            /**
             * @description Whether it delivers nothing, because none of its owners may subscribe to the filter now. The messages are held if an owner is
             *     only disabled or has an expired login. Otherwise they are skipped.
             */
            suspended: boolean;
            /** @description The users who have made or repeated it. */
            owners: components["schemas"]["ObjectOwner"][];
        };
        /** @description A page of subscriptions. */
        SubscriptionPage: {
            /** @description The subscriptions, by the age of their subscriber and then by filter. */
            subscriptions: components["schemas"]["Subscription"][];
            /** @description The `after` of the next page, if there is one. */
            next?: string | null;
        };
        /** @description A client's subscriptions. */
        Subscriptions: {
            /** @description The topics it subscribes to directly, in name order. */
            topics: string[];
            /** @description The filters it subscribes to. */
            filters: string[];
            /** @description The policy of each of those topics and filters. */
            when_full: {
                [key: string]: components["schemas"]["WhenFull"];
            };
        };
        /** @description The status of the leases that have consecutive tags. */
        TagStatus: {
            /**
             * Format: int64
             * @description The first tag.
             */
            from: number;
            /**
             * Format: int64
             * @description The last tag.
             */
            to: number;
            /** @description Whether the leases are running, or how they have ended. */
            status: components["schemas"]["LeaseStatus"];
        };
        /** @description A message that is leased to the consumer of a WebSocket. */
        TaggedMessage: components["schemas"]["Delivery"] & {
            /**
             * Format: int64
             * @description Numbers the consumer's leases, starting at 1.
             */
            tag: number;
            /** @description An opaque token that names this delivery in `/v1/leases`. */
            lease: string;
        };
        /** @description The statistics of one task, since its first attempt in the queue. */
        TaskStatistics: {
            /** @description The task. Null stands for all tasks after the first 200. */
            task?: string | null;
            /**
             * Format: int64
             * @description Number of attempts that were acked.
             */
            acked: number;
            /**
             * Format: int64
             * @description Number of attempts that have failed.
             */
            failed: number;
            /**
             * Format: int64
             * @description Number of jobs that were dead-lettered.
             */
            dead_lettered: number;
            /**
             * Format: int64
             * @description Number of attempts that were acked in the last 5 to 10 minutes.
             */
            recent_acked: number;
            /**
             * Format: int64
             * @description Number of attempts that have failed in the last 5 to 10 minutes.
             */
            recent_failed: number;
            /** @description The times from entering the queue to the first attempt. */
            waiting: components["schemas"]["Durations"];
            /** @description The times from the lease of an attempt to its end. */
            running: components["schemas"]["Durations"];
        };
        /** @description The statistics of a queue's tasks. */
        Tasks: {
            /** @description The inclusive upper bounds of the buckets of each histogram, in milliseconds. A last bucket has the longer durations. */
            bucket_bounds_ms: number[];
            /** @description The tasks, in name order. */
            tasks: components["schemas"]["TaskStatistics"][];
        };
        /** @description A short-lived credential for the URL of an event stream or a WebSocket. */
        Ticket: {
            /** @description The value for the query parameter `ticket`. */
            ticket: string;
            /**
             * Format: date-time
             * @description When it stops opening connections, in RFC 3339. Open ones continue.
             */
            expires_at: string;
        };
        /** @description A broadcast. */
        ToAll: {
            /** @description The scope of the broadcast. */
            all: components["schemas"]["All"];
        };
        /** @description A queue as a destination. */
        ToQueue: {
            /**
             * @description The queue's name.
             * @example jobs
             */
            queue: string;
        };
        /** @description A topic as a destination. */
        ToTopic: {
            /**
             * @description The topic's name.
             * @example orders.new
             */
            topic: string;
        };
        /** @description An API token, without its secret. */
        Token: {
            /** @description The id by which to revoke it. It is not secret. */
            id: string;
            /** @description The user that it authenticates. */
            user: string;
            /** @description A note on what it is for. */
            description: string;
            /**
             * Format: date-time
             * @description When it was created, in RFC 3339.
             */
            created_at: string;
            /**
             * Format: date-time
             * @description When it stops being accepted, in RFC 3339. Absent if it does not expire.
             */
            expires_at?: string | null;
        };
        /** @description A page of API tokens. */
        Tokens: {
            /** @description The tokens, by user and id. */
            tokens: components["schemas"]["Token"][];
            /** @description The `after` of the next page, if there is one. */
            next?: string | null;
        };
        /** @description A topic. */
        Topic: {
            /** @description The topic's name. */
            name: string;
            /**
             * Format: int64
             * @description Number of inboxes and queues that subscribe to it by name. Filters are not counted.
             */
            subscribers: number;
            /**
             * Format: int64
             * @description Number of retained messages, if the topic is retained.
             */
            retained?: number | null;
        };
        /** @description A topic. */
        TopicDetails: {
            /** @description The topic's name. */
            name: string;
            log?: components["schemas"]["TopicLog"] | null;
        };
        /**
         * @description One end of a retained topic.
         * @enum {string}
         */
        TopicEnd: "earliest" | "latest";
        /** @description The log of a retained topic. */
        TopicLog: {
            /**
             * Format: int64
             * @description The log's id, which is part of every bookmark in it.
             */
            id: number;
            /** @description Which messages it keeps. */
            retention: components["schemas"]["Retention"];
            /**
             * Format: int64
             * @description The offset of the oldest message, or one past `end` if there is none.
             */
            first: number;
            /**
             * Format: int64
             * @description The last assigned offset.
             */
            end: number;
            /** @description Its messages, which all count as ready. */
            stats: components["schemas"]["Stats"];
            /**
             * Format: int64
             * @description How many of them are in the object store instead of on the servers' disks. These are the oldest.
             */
            tiered_messages: number;
            /**
             * Format: int64
             * @description The size of their contents before compression, in bytes.
             */
            tiered_bytes: number;
        };
        /** @description A page of a retained topic. */
        TopicMessages: {
            /** @description The messages, in offset order. Empty only at the end of the topic. */
            messages: components["schemas"]["Delivery"][];
            /** @description Pass this as `bookmark` to read the next page. */
            bookmark: string;
            /**
             * Format: int64
             * @description The last offset that this page covers. Commit it to move a cursor past the page.
             */
            up_to: number;
            /**
             * Format: int64
             * @description Number of offsets before these messages that retention or a purge removed before they were read.
             */
            missed: number;
            /**
             * Format: int64
             * @description The topic's last offset.
             */
            end: number;
        };
        /** @description A page of topics. */
        TopicOverview: components["schemas"]["Matches"] & {
            /** @description The topics, in the requested order. */
            items: components["schemas"]["TopicRow"][];
        };
        /** @description A topic's messages and readers. */
        TopicRow: {
            /** @description The topic's name. */
            name: string;
            /**
             * Format: int64
             * @description Number of subscriptions that match it, including those with wildcards.
             */
            subscriptions: number;
            /** @description Whether it retains messages. */
            retained: boolean;
            /**
             * Format: int64
             * @description Number of retained messages.
             */
            depth: number;
            /**
             * Format: int64
             * @description Number of named cursors.
             */
            cursors: number;
            /**
             * Format: int64
             * @description The largest lag of a cursor, in messages.
             */
            lag: number;
            slowest_cursor?: components["schemas"]["Cursor"] | null;
            /** @description Its messages. A topic that is not retained has only `received_per_minute`. */
            stats: components["schemas"]["Stats"];
        };
        /** @description A page of topics. */
        Topics: {
            /** @description The topics, in name order. */
            topics: components["schemas"]["Topic"][];
            /** @description Whether another page follows. */
            more: boolean;
        };
        /** @description The counters of the whole cluster. */
        Totals: {
            /** @description The sums over all inboxes and queues, including deleted ones. */
            counters: components["schemas"]["MessageCounters"];
            /**
             * Format: int64
             * @description Number of stored idempotency keys.
             */
            idempotency_keys: number;
            /**
             * Format: int64
             * @description How long an idempotency key is remembered, in milliseconds.
             */
            idempotency_window_ms: number;
        };
        /** @description A sampled message passing through a server. At most a few are reported per second. */
        TrafficSample: {
            /** @description The sender. */
            from: string;
            /** @description The recipient. */
            to: string;
            /** @description The recipient's assigned server. */
            server: string;
            /** @description Approximate size in bytes. */
            bytes: number;
        };
        /** @description A request to transfer leadership. */
        TransferRequest: {
            /**
             * @description The server that should lead.
             * @example b
             */
            server: string;
        };
        /** @description A key under which a queue has one job at a time. A further send is merged into that job. */
        UniqueRequest: {
            /** @description The key, of any length. Only its hash is stored. */
            key: string;
            until?: components["schemas"]["UniqueUntil"] | null;
        };
        /**
         * @description Whether a unique key is free once its job has started, or only once it has ended.
         * @enum {string}
         */
        UniqueUntil: "started" | "ended";
        /** @description A recipient that caused a send to several clients to be rejected. */
        Unreachable: {
            /** @description The recipient's name. */
            name: string;
            /** @description `no_such_client` or `inbox_full`. */
            code: string;
        };
        /**
         * @description A change to the settings of a namespace.
         * @example {
         *       "crosses_topics": true
         *     }
         */
        UpdateNamespaceRequest: {
            /** @description Whether its topics and the bindings of the exchange `amq.topic` get each other's messages. */
            crosses_topics: boolean;
        };
        /** @description A change to a user. Omitted fields keep their values. */
        UpdateUserRequest: {
            /** @description Replaces its roles. */
            roles?: components["schemas"]["RoleName"][] | null;
            /** @description Whether it is locked out. Its password and tokens are kept. */
            disabled?: boolean | null;
        };
        /** @description What a namespace or an account holds. */
        Usage: {
            /**
             * Format: int64
             * @description The sum of the bytes of all kinds.
             */
            stored_bytes: number;
            /**
             * Format: int64
             * @description How many bytes it may hold, given what others hold now.
             */
            storage_limit?: number | null;
            /** @description The kinds of which it holds any. */
            kinds: components["schemas"]["ResourceUsage"][];
        };
        /** @description A stored user. */
        User: {
            /** @description The user's name. */
            name: string;
            /** @description Its roles, in name order. */
            roles: string[];
            /** @description Whether it is locked out. */
            disabled: boolean;
            /** @description Whether it has a password. */
            has_password: boolean;
            /**
             * Format: date-time
             * @description When it was created.
             */
            created_at: string;
        };
        /** @description A page of users. */
        Users: {
            /** @description The users, in name order. */
            users: components["schemas"]["User"][];
            /** @description Whether more follow. Pass the last name as `after` to get them. */
            more: boolean;
        };
        /** @description A request to change the number of voters. */
        VotersRequest: {
            /**
             * @description How many servers should vote: 3 or 5.
             * @enum {integer}
             */
            max_voters: 3 | 5;
        };
        /**
         * @description The exact condition behind a reason, or else the state of a job that does not wait.
         * @enum {string}
         */
        WaitCause: "no_consumer" | "declined" | "all_busy" | "prefetched" | "isolation" | "cluster_paused" | "queue_paused" | "jobs_paused" | "suspended" | "updating" | "rate_limit" | "ordering_key" | "unique_key" | "group_limit" | "dependency" | "unsent_dependencies" | "backoff" | "full_target" | "concurrency_limit" | "results_limit" | "delay" | "running" | "stopping" | "dead_lettered" | "cancelled" | "ended" | "hidden" | "bridge";
        /** @description How far the dependencies of a job have come. */
        WaitProgress: {
            /**
             * Format: int32
             * @description Number of dependencies, including the expected ones.
             */
            total: number;
            /**
             * Format: int32
             * @description How many of them have been sent.
             */
            sent: number;
            /**
             * Format: int32
             * @description How many of them are acked.
             */
            acked: number;
            /**
             * Format: int32
             * @description How many of them have failed, or wait for a dead letter.
             */
            failed: number;
            /** @description What a failure does. */
            on_failure: components["schemas"]["OnFailure"];
            /** @description Whether the job is acked without a worker. */
            is_barrier: boolean;
        };
        /**
         * @description The closed list of reasons for which a message waits.
         * @enum {string}
         */
        WaitReason: "no_consumer" | "all_busy" | "paused" | "rate" | "key" | "group" | "dependency" | "retry" | "full_target" | "limit" | "delay" | "bridge";
        /** @description The jobs that a job waits for. It enters its queue once all of them are sent and acked. */
        WaitRequest: {
            /** @description Different jobs that exist, and that the caller may read. They get the first positions. */
            depends_on?: components["schemas"]["JobRefRequest"][];
            /**
             * Format: int64
             * @description Number of further dependencies, each of which will be sent with `awaited_by`. Defaults to 0.
             */
            expects?: number | null;
            /**
             * Format: int64
             * @description The job fails if expected dependencies are missing and none has arrived for this many milliseconds. Defaults to 5 minutes.
             */
            timeout_ms?: number | null;
            on_failure?: components["schemas"]["OnFailure"] | null;
            /** @description Whether the job is acked without a worker, instead of becoming ready. A barrier cannot be delayed. */
            is_barrier?: boolean | null;
        };
        /** @description One job or queue in the chain of a wait. It has only what the caller may see. */
        WaitStep: {
            /** @description Why it waits, or its state. */
            cause: components["schemas"]["WaitCause"];
            /** @description The step in words: one sentence without a full stop. */
            text: string;
            /** @description Its queue, or the client of its inbox. Null if it is hidden. */
            queue?: string | null;
            /**
             * Format: int64
             * @description The job's id.
             */
            job?: number | null;
            /** @description The job's task. */
            task?: string | null;
            /** @description The job's group. */
            group?: string | null;
            /** @description The job's ordering key. */
            key?: string | null;
            consumer?: components["schemas"]["QueueConsumer"] | null;
            /**
             * Format: int64
             * @description How long that consumer has held it, in milliseconds.
             */
            running_ms?: number | null;
            /** @description What the consumer last reported about it. */
            progress?: string | null;
            /** @description The start of the job's last error. */
            error?: string | null;
            /**
             * Format: int64
             * @description When the delay, the backoff, the pause or the lease of a stopping job ends, in Unix milliseconds.
             */
            due?: number | null;
            /** @description The pauses that apply. */
            pauses: components["schemas"]["PauseTarget"][];
        };
        /**
         * @description What a publish does if a subscription's inbox or queue is full. If several subscriptions of one subscriber match,
         *     `Reject` wins.
         * @enum {string}
         */
        WhenFull: "reject" | "skip";
        /** @description A consumer and its queue. */
        WorkerConsumer: components["schemas"]["QueueConsumer"] & {
            /** @description The queue's name. */
            queue: string;
        };
        /** @description A worker that polls, and its queue. */
        WorkerPoller: components["schemas"]["QueuePoller"] & {
            /** @description The queue's name. */
            queue: string;
        };
        /** @description A page of the workers of all queues. */
        Workers: {
            /** @description The consumers, by queue and then oldest first. */
            consumers: components["schemas"]["WorkerConsumer"][];
            /** @description The workers that poll and hold no lease, at most 500. Only the last page has them. */
            pollers: components["schemas"]["WorkerPoller"][];
            /** @description Whether another page follows. */
            more: boolean;
        };
    };
    responses: never;
    parameters: never;
    requestBodies: never;
    headers: never;
    pathItems: never;
}
export type $defs = Record<string, never>;
export type operations = Record<string, never>;
/** The names of a queue's settings, as the client spells them. */
export const QUEUE_SETTINGS = [
    "maxAttempts",
    "backoffMs",
    "maxBackoffMs",
    "jitterPercent",
    "deadLetterQueue",
    "leaseMs",
    "graceMs",
    "ttlMs",
    "maxMessages",
    "maxBytes",
    "overflow",
    "paused",
    "rateLimit",
    "concurrencyLimit",
    "resultTtlMs",
    "maxResultBytes",
    "declineTimeoutMs",
    "groupConcurrencyLimit",
    "privateJobs",
    "defaultTask",
    "uniquePerUser",
    "dropOldestResults",
    "jobTimeoutMs",
    "cancelledTtlMs",
];
