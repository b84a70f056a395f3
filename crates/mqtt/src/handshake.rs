//! Reads a CONNECT, authenticates it and opens its session.

use std::time::Duration;

use mqtt_proto::Protocol;
use mqtt_proto::v5::{self, ConnectReasonCode as Code, Packet};
use rand::RngExt as _;
use restante_broker::buffered::Input;
use restante_broker::{Broker, Caller, NamespacePermit, Pipeline, Presented, RequestError, SessionEvent, SubmitError};
use restante_proto::messaging::consumer::{Attach, Attached, ConsumerSource, Transport};
use restante_proto::messaging::session::{
    ASSIGNED_PREFIX, SessionState, Will, is_assigned_name, is_private_name, private_name,
};
use restante_proto::messaging::sharing::{Address, Recipients};
use restante_proto::security::auth::{AuthFailure, Credentials, Secret};
use restante_proto::security::permission::{Action, Grants, Kind};
use restante_proto::wire::client::Reply;
use restante_proto::wire::frame;
use restante_proto::{Epoch, ErrorCode, Name};
use restante_runtime as runtime;
use restante_runtime::Probe;

use crate::abandonment::Unanswered;
use crate::codec::{self, Encoder};
use crate::failure::{Failure, reason_string};
use crate::message::Message;
use crate::session::{Ending, MqttSession, TOPIC_ALIAS_MAX, Terms, expiry_ms};
use crate::topic::topic_name;

/// How long a CONNECT may take to arrive and be answered. Within it, a server without a leader waits for one.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(9);
/// Delay before another attempt to open the session.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum size of a CONNECT, in bytes. A connection may not send more before it is authenticated.
const CONNECT_BYTES_MAX: usize = 56 << 10;
/// Maximum number of messages that await an ack from the client, whatever its Receive Maximum.
const WINDOW_MAX: u16 = 512;
/// The user property of a CONNECT that chooses a namespace.
const NAMESPACE_PROPERTY: &str = "namespace";

/// A connection whose session is open.
pub(crate) struct Accepted {
    pub caller: Caller,
    pub pipeline: Pipeline,
    pub session: MqttSession,
    /// The client's Keep Alive, unless that is 0.
    pub keep_alive: Option<Duration>,
    pub _permit: NamespacePermit,
}

/// Why a session was not opened.
#[derive(Debug)]
pub(crate) enum Refused {
    /// The client gets a CONNACK with this reason.
    Permanently(Code, String),
    /// Another attempt may succeed.
    Temporarily(ErrorCode),
    /// The connection is closed without a CONNACK. Every client reconnects after that, but some give up on an error.
    Silently(String),
}

fn refuse(code: Code, reason: impl std::fmt::Display) -> Refused {
    Refused::Permanently(code, reason_string(reason))
}

impl From<ErrorCode> for Refused {
    fn from(error: ErrorCode) -> Self {
        match error {
            ErrorCode::Unauthenticated(AuthFailure::WrongPassword | AuthFailure::UnknownToken) => {
                refuse(Code::BadUserNameOrPassword, error)
            }
            ErrorCode::Unauthenticated(AuthFailure::Missing) => refuse(
                Code::NotAuthorized,
                "the CONNECT has no password; give the client a user name and a password, or a token as its password",
            ),
            ErrorCode::Unauthenticated(_)
            | ErrorCode::PermissionDenied { .. }
            | ErrorCode::NotOwner
            | ErrorCode::NotFound { .. } => refuse(Code::NotAuthorized, error),
            ErrorCode::ReservedName | ErrorCode::AlreadyRegistered { .. } => {
                refuse(Code::ClientIdentifierNotValid, error)
            }
            ErrorCode::QuotaExceeded(_) | ErrorCode::ShareExceeded(_) | ErrorCode::TooManyClients { .. } => {
                refuse(Code::QuotaExceeded, error)
            }
            ErrorCode::PayloadTooLarge(_) => refuse(Code::PacketTooLarge, error),
            ErrorCode::NoLeader | ErrorCode::Busy | ErrorCode::FeatureLevel { .. } => Self::Temporarily(error),
            error => Self::Silently(error.to_string()),
        }
    }
}

impl From<RequestError> for Refused {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::Rejected(code) | RequestError::Unavailable(code) => code.into(),
            _ => Self::Temporarily(ErrorCode::Busy),
        }
    }
}

impl From<Failure> for Refused {
    fn from(failure: Failure) -> Self {
        use v5::DisconnectReasonCode as Reason;
        let code = match failure.code {
            Reason::MalformedPacket => Code::MalformedPacket,
            Reason::TopicNameInvalid => Code::TopicNameInvalid,
            Reason::PacketTooLarge => Code::PacketTooLarge,
            Reason::PayloadFormatInvalid => Code::PayloadFormatInvalid,
            _ => Code::ProtocolError,
        };
        Self::Permanently(code, failure.reason)
    }
}

/// What a client has sent to open its connection.
struct Hello {
    connect: v5::Connect,
    is_bridge: bool,
}

/// Performs the handshake. `output` and `id` are kept up to date with the client's version and id, so that the caller can
/// encode and log a rejection. `presented` holds what the transport knows about the client.
pub(crate) async fn accept(
    broker: &Broker,
    input: &mut Input,
    (output, id): (&mut Encoder, &mut String),
    presented: Presented,
) -> Result<Accepted, Refused> {
    let hello = read_connect(input, output).await?;
    let connect = &hello.connect;
    *id = reason_string(&connect.client_id);
    check_properties(&connect.properties, output)?;
    let presented = present(connect, presented)?;
    let client = client_id(connect)?;
    let will = connect.last_will.clone().map(will_of).transpose()?;
    let read_at = runtime::now();
    loop {
        let unanswered =
            Unanswered { input: &mut *input, input_bytes_max: CONNECT_BYTES_MAX, protocol: connect.protocol, read_at };
        match open(broker, &hello, presented.clone(), &client, will.as_ref(), unanswered).await {
            Err(Refused::Temporarily(reason)) if broker.is_outranked() => {
                runtime::probe(Probe::MqttConnectTurnedAway);
                return Err(Refused::Silently(reason.to_string()));
            }
            Err(Refused::Temporarily(reason)) => tracing::debug!(%client, %reason, "holding an MQTT CONNECT"),
            result => return result,
        }
        // A client that has given up may have connected elsewhere, and must not be taken over.
        let is_buffer_full = input.bytes.len() >= CONNECT_BYTES_MAX;
        tokio::select! {
            biased;
            false = input.read(), if !is_buffer_full => return Err(Refused::Silently("the client has closed the connection".into())),
            () = runtime::sleep(RETRY_DELAY) => {}
        }
    }
}

async fn read_connect(input: &mut Input, output: &mut Encoder) -> Result<Hello, Refused> {
    loop {
        match codec::packet_bytes(&input.bytes, usize::MAX)? {
            Some(bytes) if bytes > CONNECT_BYTES_MAX => {
                return Err(Refused::Silently(format!(
                    "the CONNECT has {bytes} bytes, but the limit is {CONNECT_BYTES_MAX}"
                )));
            }
            Some(bytes) if bytes <= input.bytes.len() => break,
            _ if input.read().await => {}
            _ => return Err(Refused::Silently("the client has closed the connection".into())),
        }
    }
    let unsupported = || refuse(Code::UnsupportedProtocolVersion, "the server speaks MQTT 3.1, 3.1.1 and 5");
    if !input.bytes.first().copied().is_some_and(crate::is_first_byte) {
        return Err(Refused::Silently("the first packet is not a CONNECT".into()));
    }
    let is_bridge = codec::take_bridge_flag(&mut input.bytes);
    output.protocol = codec::protocol_of(&input.bytes).ok_or_else(unsupported)?;
    let Some(Packet::Connect(connect)) = codec::decode(output.protocol, &mut input.bytes, CONNECT_BYTES_MAX)? else {
        return Err(Refused::Silently("the first packet is not a CONNECT".into()));
    };
    Ok(Hello { connect, is_bridge })
}

/// Checks the properties of a CONNECT, and applies them to `output`.
fn check_properties(properties: &v5::ConnectProperties, output: &mut Encoder) -> Result<(), Refused> {
    if properties.max_packet_size != Some(0) {
        *output = Encoder::new(output.protocol, properties);
    }
    if properties.receive_max == Some(0) || properties.max_packet_size == Some(0) {
        return Err(refuse(Code::ProtocolError, "Receive Maximum and Maximum Packet Size must not be 0"));
    }
    if properties.auth_method.is_some() {
        return Err(refuse(
            Code::BadAuthMethod,
            "there is no enhanced authentication; send a password or a token as the password",
        ));
    }
    Ok(())
}

/// Adds the credentials and the namespace of a CONNECT to what the transport knows.
fn present(connect: &v5::Connect, presented: Presented) -> Result<Presented, Refused> {
    let uses_password = !presented.certificate.as_ref().is_some_and(|certificate| certificate.overrides_password);
    let user = connect.username.as_deref().unwrap_or_default();
    // An empty password is checked like any other. Ignoring it would log the client in as the user of its certificate.
    let credentials = connect.password.as_deref().filter(|_| uses_password).map(|password| {
        let password = Secret::from_bytes(password);
        // Most clients cannot send a password without a user name, so that is ignored beside a token.
        let is_jwt = password.expose().starts_with("eyJ") && password.expose().split('.').count() == 3;
        match user.is_empty() || password.is_token() || is_jwt {
            true => Credentials::Token(password),
            false => Credentials::Password { user: user.to_owned(), password },
        }
    });
    let namespace = connect.properties.user_properties.iter().find(|property| &*property.name == NAMESPACE_PROPERTY);
    let namespace = namespace.map(|property| Name::new(&property.value)).transpose();
    let namespace = namespace.map_err(|bad| refuse(Code::NotAuthorized, bad))?;
    Ok(Presented { credentials, namespace, is_mqtt: true, ..presented })
}

fn client_id(connect: &v5::Connect) -> Result<Name, Refused> {
    let name = match &*connect.client_id {
        "" if connect.protocol != Protocol::V500 && !connect.clean_start => {
            return Err(refuse(Code::ClientIdentifierNotValid, "a persistent session needs a client id"));
        }
        "" => Name::new(&format!("{ASSIGNED_PREFIX}{:024x}", runtime::rng().random::<u128>() >> 32)),
        id => Name::new(id),
    };
    name.map_err(|bad| refuse(Code::ClientIdentifierNotValid, bad))
}

/// Converts a will, and returns it with its content.
fn will_of(will: v5::LastWill) -> Result<(Will, bytes::Bytes), Refused> {
    let v5::LastWill { qos, retain, topic_name, payload, properties: given } = will;
    let properties = v5::PublishProperties {
        payload_is_utf8: given.payload_is_utf8,
        message_expiry_interval: given.message_expiry_interval,
        response_topic: given.response_topic,
        correlation_data: given.correlation_data,
        user_properties: given.user_properties,
        content_type: given.content_type,
        ..Default::default()
    };
    let message = Message { qos, retain, properties, payload }.into_outgoing(&topic_name)?;
    let Recipients::Topic(topic) = message.to else {
        return Err(refuse(Code::TopicNameInvalid, "a will must be for a topic, not for an inbox or a queue"));
    };
    let delay_ms = u64::from(given.delay_interval.unwrap_or(0)) * 1000;
    Ok((
        Will { topic, last_value: message.options.last_value, ttl_ms: message.options.ttl_ms, delay_ms },
        message.content,
    ))
}

/// Makes one attempt to authenticate the client and open its session.
async fn open(
    broker: &Broker,
    Hello { connect, is_bridge }: &Hello,
    presented: Presented,
    client: &Name,
    will: Option<&(Will, bytes::Bytes)>,
    mut unanswered: Unanswered<'_>,
) -> Result<Accepted, Refused> {
    let caller = broker.authenticate(presented).await?;
    let permit = caller.count_connection()?;
    let pipeline = caller.open_pipeline(None)?;
    pipeline.set_lingers_acks(true);
    let settings = broker.settings();
    let requested = match connect.protocol {
        Protocol::V500 => expiry_ms(connect.properties.session_expiry_interval.unwrap_or(0)),
        _ if connect.clean_start => Some(0),
        _ => settings.mqtt.session_expiry.map(|expiry| expiry.as_millis() as u64),
    };
    let client = &session_name(&caller, client, requested == Some(0)).await?;
    caller.enter_session(client);
    let grants = caller.grants();
    let may_persist =
        grants.allows(Action::Manage, Kind::Client, client) || (is_private_name(client) && grants.keeps_sessions());
    // Any user may connect without an id, but only for as long as the connection lasts.
    let is_temporary = is_assigned_name(client) && !may_persist;
    let window = connect.properties.receive_max.unwrap_or(u16::MAX).min(WINDOW_MAX);
    let terms = Terms {
        client: client.clone(),
        server: settings.name.clone(),
        window: window.into(),
        expiry_ms: if is_temporary { Some(0) } else { requested },
        denied_filters: settings.mqtt.denied_filters.clone(),
        is_bridge: *is_bridge,
        max_lease: settings.mqtt.max_lease,
        max_payload: settings.max_payload,
        request_id: runtime::rng().random::<u128>() >> 2,
    };
    let (state, later) = open_session(&pipeline, &terms, connect.clean_start, will, &mut unanswered).await?;
    // The client may have given up during the commit. Resuming a session cancels its delayed will, so the new one must stay in
    // that case, or a dead device would get none.
    let withdraws_will = will.is_some_and(|(will, _)| !state.is_resumed || will.delay_ms == 0)
        && unanswered.is_abandoned(&pipeline).await
        && !unanswered.discards_will();

    let wants_response_info = connect.properties.request_response_info == Some(true);
    let inbox = topic_name(&Address::Inbox(client.clone())).filter(|_| wants_response_info);
    let properties = v5::ConnackProperties {
        session_expiry_interval: (terms.expiry_ms != requested).then_some(0),
        assigned_client_id: connect.client_id.is_empty().then(|| client.as_str().into()),
        max_packet_size: Some(codec::announced_packet_bytes(settings.max_payload)),
        topic_alias_max: Some(TOPIC_ALIAS_MAX),
        response_info: inbox.map(|topic| (*topic).into()),
        ..Default::default()
    };
    let aliases = connect.properties.topic_alias_max.unwrap_or(0).min(settings.mqtt.topic_aliases);
    let mut output = Encoder::new(connect.protocol, &connect.properties).with_aliases(aliases);
    output.put(v5::Connack { session_present: state.is_resumed, reason_code: Code::Success, properties });
    let mut session = MqttSession::new(terms, &state, output, runtime::now());
    if grants.silences_denials() {
        session.silence_denials();
    }
    if withdraws_will {
        session.output().clear();
        session.end(Ending::Disconnected { publishes_will: false });
    }
    later.into_iter().for_each(|event| session.on_event(event, runtime::now()));
    let keep_alive = (connect.keep_alive > 0).then(|| Duration::from_secs(connect.keep_alive.into()));
    Ok(Accepted { caller, pipeline, session, keep_alive, _permit: permit })
}

/// The name of a session. Many clients make up a random id, so a user who has no permission on `id` gets a private name
/// instead of a denial, if the session ends with its connection or the user may keep sessions.
async fn session_name(caller: &Caller, id: &Name, is_temporary: bool) -> Result<Name, RequestError> {
    let may_use =
        |grants: &Grants| [Action::Manage, Action::Consume].iter().all(|it| grants.allows(*it, Kind::Client, id));
    if is_assigned_name(id) || may_use(&caller.grants()) {
        return Ok(id.clone());
    }
    // The permission may have been granted a moment ago. A fleet that relies on private names is spared that wait.
    let grants = match caller.grants() {
        grants if grants.keeps_sessions() => grants,
        _ => Box::pin(caller.current_grants()).await?,
    };
    let user =
        grants.actor().subject.as_ref().filter(|_| !may_use(&grants) && (is_temporary || grants.keeps_sessions()));
    Ok(user.map_or_else(|| id.clone(), |user| private_name(user, id)))
}

/// Opens the session, and returns it with the events that have followed the reply.
async fn open_session(
    pipeline: &Pipeline,
    terms: &Terms,
    is_clean: bool,
    will: Option<&(Will, bytes::Bytes)>,
    unanswered: &mut Unanswered<'_>,
) -> Result<(SessionState, Vec<SessionEvent>), Refused> {
    // The epoch from the local state saves a returning client a rejected command. A random name is open to any user only at 0.
    let is_random = is_assigned_name(&terms.client) && !is_private_name(&terms.client);
    let known = pipeline.offline_session_epoch(&terms.client).filter(|_| !is_random);
    let mut expected = known.unwrap_or(Epoch(0));
    let mut request_id = terms.request_id;
    let source =
        ConsumerSource::Session { is_clean, expiry_ms: terms.expiry_ms, will: will.map(|it| Box::new(it.0.clone())) };
    // An ack takes a commit to free its slot, so the window needs as many again to stay full.
    let prefetch = (2 * terms.window).max(64) as u32;
    let mut has_waited = false;
    'attempts: loop {
        // The epoch was read before this check, so the command fails if the client gives up later and connects elsewhere first.
        if unanswered.is_abandoned(pipeline).await
            && (expected != Epoch(0) || (will.is_some() && !unanswered.discards_will()))
        {
            return Err(Refused::Silently("the client has closed the connection before its CONNACK".into()));
        }
        request_id = request_id.wrapping_sub(1);
        let attach = Attach::new(request_id, &terms.client, source.clone(), Transport::Push(&terms.server), prefetch);
        let command = frame::encode(&attach.at(expected));
        let content = will.map_or(&[][..], |(_, content)| content);
        if let Err(SubmitError::Rejected(code)) = pipeline.submit(&[[&command, content].concat().into()]).await {
            return Err(code.into());
        }
        loop {
            let mut events = std::mem::take(&mut pipeline.take_replies().events).into_iter();
            while let Some(SessionEvent { reply, .. }) = events.next() {
                match reply {
                    Reply::Attached { attached: Attached { session: Some(session), .. }, .. } => {
                        return Ok((*session, events.collect()));
                    }
                    Reply::Rejected { error_code: ErrorCode::EpochMismatch { current }, .. } if events.len() == 0 => {
                        // After the first mismatch, the session's connection is one that was accepted after this CONNECT. It
                        // can be this client's previous one only if the client does not wait for CONNACKs. Waiting for any
                        // other would give the next competitor time to change the epoch again.
                        if has_waited && !unanswered.has_sent_more() {
                            runtime::probe(Probe::TakeoverRetriedAtOnce);
                        } else {
                            Box::pin(pipeline.prepare_takeover(&terms.client)).await;
                            has_waited = true;
                        }
                        expected = current;
                        continue 'attempts;
                    }
                    Reply::Rejected { error_code: ErrorCode::EpochMismatch { .. }, .. } => {
                        return Err(ErrorCode::Busy.into());
                    }
                    // The command may still be applied. Another attempt would then take over from it, and so publish the
                    // will of a client that is connected. A CONNACK with an error would say that it had no effect.
                    Reply::Redirect { reason } | Reply::Rejected { request_id: None, error_code: reason } => {
                        return Err(Refused::Silently(reason.to_string()));
                    }
                    Reply::Rejected { error_code, .. } => return Err(error_code.into()),
                    _ => {}
                }
            }
            pipeline.woken().await;
        }
    }
}
