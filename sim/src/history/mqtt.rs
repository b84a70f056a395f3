//! Journal entries of the MQTT workload.

/// Where an MQTT message goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MqttRoute {
    /// To every session that has subscribed.
    Everyone,
    /// To one member of a shared subscription.
    Group,
    /// Like [`Self::Everyone`], as the will of a connection.
    Will,
}

/// What an MQTT client did or saw. Each process has one session, and messages are numbered across the run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MqttEvent {
    /// The session has all its subscriptions.
    Subscribed,
    /// The client is about to send a message for the first time, or a CONNECT with a will.
    Publishing {
        /// The message's number.
        message: u64,
        /// Where it goes.
        route: MqttRoute,
        /// Its quality of service: 0, 1 or 2.
        qos: u8,
    },
    /// The client got a PUBACK or a PUBREC. For a will: it has resumed the session after that connection was lost.
    Published(u64),
    /// The application got a message. A resent PUBLISH at QoS 2 does not count while its packet id is in use.
    Received(u64),
    /// After all faults, the group has had the time to receive the messages that were published until this number.
    GroupDrained(u64),
}
