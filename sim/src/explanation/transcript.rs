//! The journal, the ledger and the faults of a run, merged into one list of lines.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Debug};
use std::time::Duration;

use bytes::Bytes;
use mqtt_proto::v5::Packet;
use restante_model::{BatchOutcome, Cause, Event, Step};
use restante_proto::request::command::Command;
use restante_proto::request::operation::Operation;
use restante_proto::security::auth::{Credentials, split_login_name};
use restante_proto::{Id, NamespaceId};

use crate::history::{
    Action, Applied, Call, CallId, Connect, DeliveryId, Entry, History, Label, Observation, Received, Reply, Sender,
    Settle, Wire, brief,
};

/// Something that a line concerns.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tag {
    Message(Label),
    /// A call, or the connection, producer or consumer that it opened.
    Call(CallId),
    Object(Id),
    /// The name of a client, a queue or a topic.
    Name(NamespaceId, String),
    /// A user or a role that a command changes.
    Access(NamespaceId, String),
    Entry(u64),
    /// The storage, the role or the membership of a server.
    Server(String),
}

/// Where a line comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// The journal entry with this index.
    Journal(usize),
    /// A command in the log, or an event of the model.
    Ledger,
    /// A fault or a stage.
    Runner,
    /// An event of a server, or a decision of its gate.
    Server,
}

/// One thing that happened.
#[derive(Debug, Clone)]
pub struct Line {
    /// The simulated time.
    pub at: Duration,
    /// Where it comes from.
    pub origin: Origin,
    /// The client process or the log entry.
    pub who: String,
    /// What happened.
    pub text: String,
    /// The plan's operation that led to it, if it is a call.
    pub(super) operation: Option<u32>,
    /// The namespace that its connection acts in.
    namespace: NamespaceId,
    pub(super) tags: BTreeSet<Tag>,
    /// The lines that are needed to read this one: the command of an event, the call of a result, and so on.
    pub(super) parents: Vec<usize>,
}

impl Line {
    fn new(at: Duration, origin: Origin, who: impl Into<String>, text: String) -> Self {
        let operation = Default::default();
        let namespace = Default::default();
        let tags = Default::default();
        let parents = Default::default();
        Self { at, origin, who: who.into(), text, operation, namespace, tags, parents }
    }

    /// The messages that it concerns.
    pub fn labels(&self) -> impl Iterator<Item = Label> {
        self.tags.iter().filter_map(|tag| if let Tag::Message(label) = tag { Some(*label) } else { None })
    }
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:>8.3}  {:<10} {}", self.at.as_secs_f64(), self.who, self.text)?;
        self.operation.map_or(Ok(()), |operation| write!(f, " [operation {operation}]"))
    }
}

/// Everything that happened in a run, as far as the history checkers know it.
#[derive(Debug, Clone, Default)]
pub struct Transcript {
    /// The lines, oldest first.
    pub lines: Vec<Line>,
    /// The line of each call.
    calls: BTreeMap<CallId, usize>,
    /// The line at which each token was returned.
    tokens: BTreeMap<String, usize>,
    /// The message of each delivery to a consumer.
    deliveries: BTreeMap<(CallId, DeliveryId), Label>,
    /// The latest namespace with each name.
    namespaces: BTreeMap<String, NamespaceId>,
    /// The lines of the runner that are still to be merged, latest first.
    pending: Vec<Line>,
}

impl Transcript {
    /// Merges the parts of `history` in time order.
    pub fn new(history: &History) -> Self {
        let mut transcript = Self { pending: runner_lines(history), ..Self::default() };
        let mut ledger = history.ledger.iter().enumerate().peekable();
        for (index, entry) in history.entries.iter().enumerate() {
            while let Some((_, applied)) = ledger.next_if(|(position, _)| *position < entry.applied) {
                transcript.add_applied(applied);
            }
            transcript.add_entry(index, entry);
        }
        ledger.for_each(|(_, applied)| transcript.add_applied(applied));
        transcript.lines.extend(transcript.pending.drain(..).rev());
        transcript
    }

    /// Appends `line`, and returns its index.
    fn push(&mut self, line: Line) -> usize {
        while let Some(earlier) = self.pending.pop_if(|earlier| earlier.at <= line.at) {
            self.lines.push(earlier);
        }
        self.lines.push(line);
        self.lines.len() - 1
    }

    fn add_entry(&mut self, index: usize, Entry { at, process, observation, .. }: &Entry) {
        let mut line = Line::new(*at, Origin::Journal(index), process.to_string(), observation.to_string());
        match observation {
            Observation::Called(call) => self.tag_call(&mut line, call),
            Observation::Returned(call, _) => {
                self.refer_to(&mut line, *call);
                line.tags.extend(self.calls.get(call).into_iter().flat_map(|call| self.lines[*call].tags.clone()));
            }
            Observation::Receiving(consumer)
            | Observation::Received(consumer, _)
            | Observation::Mqtt(consumer, _)
            | Observation::Amqp(consumer, _) => self.refer_to(&mut line, *consumer),
            _ => {}
        }
        line.tags.extend(labels(observation).into_iter().map(Tag::Message));
        let position = self.push(line);
        match observation {
            Observation::Called(call) => drop(self.calls.insert(call.id, position)),
            Observation::Returned(_, Ok(Reply::Token(token))) => {
                self.tokens.insert(token.expose().to_owned(), position);
            }
            Observation::Received(consumer, Received::Message(id, delivery)) => {
                self.deliveries.extend(Label::of(&delivery.payload).map(|label| ((*consumer, *id), label)));
            }
            _ => {}
        }
    }

    fn refer_to(&self, line: &mut Line, call: CallId) {
        line.tags.insert(Tag::Call(call));
        self.add_parent(line, self.calls.get(&call));
    }

    fn add_parent(&self, line: &mut Line, parent: Option<&usize>) {
        line.parents.extend(parent);
        line.namespace = parent.map_or(line.namespace, |parent| self.lines[*parent].namespace);
    }

    /// Links a connection to the origin of its token, and finds its namespace.
    fn log_in(&self, line: &mut Line, connect: &Connect) {
        let mut namespace = connect.namespace.as_deref();
        match &connect.credentials {
            Some(Credentials::Token(token)) => self.add_parent(line, self.tokens.get(token.expose())),
            Some(Credentials::Password { user, .. }) => namespace = namespace.or(Some(split_login_name(user).0)),
            None => {}
        }
        line.namespace = namespace.and_then(|name| self.namespaces.get(name).copied()).unwrap_or(line.namespace);
    }

    fn tag_call(&self, line: &mut Line, call: &Call) {
        line.operation = call.operation;
        line.tags.insert(Tag::Call(call.id));
        match &call.action {
            Action::Connect(connect) => self.log_in(line, connect),
            _ => self.refer_to(line, call.connection),
        }
        line.tags.extend(match &call.action {
            Action::Send { to, .. } => names(line.namespace, to),
            Action::Request { to, .. } => names(line.namespace, to),
            action => names(line.namespace, action),
        });
        match &call.action {
            Action::Send { from: Sender::Producer(handle), .. } | Action::Close(handle, _) => {
                self.refer_to(line, *handle);
            }
            Action::Settle { consumer, delivery, .. } => {
                self.refer_to(line, *consumer);
                line.tags.extend(self.deliveries.get(&(*consumer, *delivery)).copied().map(Tag::Message));
            }
            _ => {}
        }
    }

    fn add_applied(&mut self, applied: &Applied) {
        self.namespaces.extend(applied.state.namespaces.iter().map(|(id, it)| (it.name.to_string(), *id)));
        for Step { cause, events } in &applied.steps {
            let Some((text, mut tags)) = describe_cause(cause) else { continue };
            tags.insert(Tag::Entry(applied.index));
            let line = |text| Line::new(applied.at, Origin::Ledger, format!("log {}", applied.index), text);
            let parent = self.push(Line { tags: tags.clone(), ..line(text) });
            for event in events.iter().filter(|event| !matches!(event, Event::Woken { .. } | Event::Withdrawn { .. })) {
                let is_result = matches!(event, Event::Sent { .. } | Event::Responded { .. } | Event::Repeated);
                let tags = if is_result { tags.clone() } else { event_tags(event, applied.index) };
                self.push(Line { tags, parents: vec![parent], ..line(format!("  {}", describe_event(event))) });
            }
        }
    }
}

impl fmt::Display for Transcript {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.lines.iter().try_for_each(|line| writeln!(f, "{line}"))
    }
}

/// The starts and ends of faults, the stages and what the servers report, latest first.
fn runner_lines(history: &History) -> Vec<Line> {
    let mut lines = Vec::new();
    let mut add = |at, text| lines.push(Line::new(at, Origin::Runner, "-", text));
    for started in &history.faults {
        add(started.during.start, format!("fault begins: {}", started.fault));
        if started.during.end < Duration::MAX {
            add(started.during.end, format!("fault ends: {}", started.fault));
        }
    }
    history.stages.iter().for_each(|(at, stage)| add(*at, format!("stage {stage:?} begins")));
    let mut add =
        |at, server: &str, text, tags| lines.push(Line { tags, ..Line::new(at, Origin::Server, server, text) });
    for (at, server, event) in &history.server_events {
        add(*at, server, format!("{} {event}", event.kind()), [Tag::Server(server.clone())].into());
    }
    for decided in history.decisions.iter().filter(|it| !it.is_consent()) {
        add(decided.at, &decided.server, decided.to_string(), decided.connection.map(Tag::Call).into_iter().collect());
    }
    lines.sort_by_key(|line| line.at);
    lines.reverse();
    lines
}

fn names(namespace: NamespaceId, value: &impl Debug) -> BTreeSet<Tag> {
    strings(value).into_iter().map(|name| Tag::Name(namespace, name)).collect()
}

/// The strings in a value's `Debug` form, apart from the servers that clients are assigned to.
fn strings(value: &impl Debug) -> Vec<String> {
    let text = format!("{value:?}").replace("\\\"", "");
    let parts: Vec<&str> = text.split('"').collect();
    let strings = parts.chunks_exact(2).filter(|pair| !pair[0].ends_with("server: ") && !pair[1].is_empty());
    strings.map(|pair| pair[1].to_owned()).collect()
}

/// The messages that a client sends or sees.
fn labels(observation: &Observation) -> Vec<Label> {
    let payloads: Vec<&Bytes> = match observation {
        Observation::Called(call) => match &call.action {
            Action::Send { messages, .. } => messages.iter().map(|message| &message.payload).collect(),
            Action::Request { message, .. } => vec![&message.payload],
            Action::Settle { settle: Settle::AckAndSend { results, .. }, .. } => {
                results.iter().map(|(_, message)| &message.payload).collect()
            }
            Action::Connect(Connect { session: Some(session), .. }) => {
                session.will.iter().map(|(_, message)| &message.payload).collect()
            }
            _ => Vec::new(),
        },
        Observation::Returned(_, Ok(Reply::Answer(_, messages))) => messages.iter().map(|it| &it.payload).collect(),
        Observation::Returned(_, Ok(Reply::Replied(Some(delivery))))
        | Observation::Received(_, Received::Message(_, delivery)) => vec![&delivery.payload],
        Observation::Mqtt(_, Wire::Sent(packet) | Wire::Received(packet)) => match &**packet {
            Packet::Publish(publish) => vec![&publish.payload],
            _ => Vec::new(),
        },
        Observation::Amqp(_, event) => event.message().map(|message| &message.body).into_iter().collect(),
        Observation::Receipt(label, _) => return vec![*label],
        _ => Vec::new(),
    };
    payloads.into_iter().filter_map(|payload| Label::of(payload)).collect()
}

/// Returns `None` for a step that is not worth a line.
fn describe_cause(cause: &Cause) -> Option<(String, BTreeSet<Tag>)> {
    let text = match cause {
        Cause::Command(applied) => return Some(describe_command(applied)),
        Cause::Batch(_, BatchOutcome::Applied) => return None,
        Cause::Timers => "timers fire".to_owned(),
        Cause::EndOfEntry => "the entry ends".to_owned(),
        Cause::Batch(..) | Cause::Malformed(_) => brief(cause),
    };
    Some((text, BTreeSet::new()))
}

fn describe_command(applied: &restante_model::Applied) -> (String, BTreeSet<Tag>) {
    let (command, mut content) = applied.command();
    let mut text = brief(&command);
    let mut tags = names(applied.actor.namespace, &command);
    if let Command::Operate { operation: Operation::Access(change), .. } = &command {
        tags = strings(change).into_iter().map(|name| Tag::Access(applied.actor.namespace, name)).collect();
    }
    let contents = match &command {
        Command::SendBatch { sizes, .. } => sizes.iter().map(|size| content.split_to(*size as usize)).collect(),
        _ => vec![content],
    };
    for label in contents.iter().filter_map(Label::of_content) {
        text += &format!(" {label}");
        tags.insert(Tag::Message(label));
    }
    if let Some(user) = &applied.actor.subject {
        text += &format!(" by {}", user.name);
    }
    if applied.actor.namespace.0 > 0 {
        text += &format!(" in namespace {}", applied.actor.namespace.0);
    }
    if let Command::Settle { consumer: id, .. }
    | Command::Detach { consumer: id, .. }
    | Command::Ack { registration: id, .. } = command
    {
        tags.insert(Tag::Object(id));
    }
    (format!("{text} via replica {}", applied.origin.replica_id), tags)
}

/// The model's own description, with the label of a message in place of its id.
fn describe_event(event: &Event) -> String {
    if let Event::Responded { result: Ok(response), .. } = event {
        return format!("the request succeeded: {}", brief(response));
    }
    match event.message().and_then(|message| Some((message, Label::of_content(&message.content)?))) {
        Some((message, label)) => event.to_string().replace(&format!("{} from", message.id), &format!("{label} from")),
        None => event.to_string(),
    }
}

fn event_tags(event: &Event, index: u64) -> BTreeSet<Tag> {
    let mut tags = BTreeSet::from([Tag::Entry(index)]);
    tags.extend(event.message().and_then(|message| Label::of_content(&message.content)).map(Tag::Message));
    if let Some(place) = event.place() {
        tags.insert(Tag::Object(place.id));
        tags.extend(names(place.namespace, &place.address));
    }
    tags.extend(match event {
        Event::Leased { consumer, .. }
        | Event::LeaseExtended { consumer, .. }
        | Event::LeaseEnded { consumer, .. }
        | Event::ConsumerEnded { consumer, .. } => Some(Tag::Object(*consumer)),
        Event::Attached { link, .. } | Event::Disconnected { link, .. } => Some(Tag::Object(link.consumer)),
        _ => None,
    });
    tags
}
