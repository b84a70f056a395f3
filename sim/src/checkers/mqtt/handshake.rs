//! CONNECT and CONNACK: a session is opened with the client's options, or refused for a reason that the model has too.

use bytes::Bytes;
use mqtt_proto::v5::ConnectReasonCode as Code;
use restante_broker::Ruling;
use restante_model::{Model, Need, needs};
use restante_proto::messaging::consumer::{Attach, ConsumerSource, Transport};
use restante_proto::messaging::session::{ASSIGNED_PREFIX, is_assigned_name, is_private_name, private_name};
use restante_proto::messaging::sharing::Address;
use restante_proto::request::command::{Command, decode_content, encode_content};
use restante_proto::security::auth::{Actor, AuthFailure};
use restante_proto::security::permission::{Action, Kind};
use restante_proto::{Epoch, ErrorCode, Name};

use super::mapping::topic_of;
use super::socket::Socket;
use super::stay::Logged;
use super::{Checked, Pair};
use crate::guarantee::Guarantee::{Authorized, Available, Honest};
use crate::history::{Hangup, Label, brief};

/// Converts a Session Expiry Interval. Its highest value means for ever.
pub(super) fn expiry_ms(seconds: u32) -> Option<u64> {
    (seconds < u32::MAX).then_some(u64::from(seconds) * 1000)
}

fn code_of(error: &ErrorCode) -> Option<Code> {
    Some(match error {
        ErrorCode::Unauthenticated(AuthFailure::WrongPassword | AuthFailure::UnknownToken) => {
            Code::BadUserNameOrPassword
        }
        ErrorCode::Unauthenticated(_)
        | ErrorCode::PermissionDenied { .. }
        | ErrorCode::NotFound { .. }
        | ErrorCode::NotOwner => Code::NotAuthorized,
        ErrorCode::ReservedName | ErrorCode::AlreadyRegistered { .. } => Code::ClientIdentifierNotValid,
        ErrorCode::QuotaExceeded(_) | ErrorCode::ShareExceeded(_) | ErrorCode::TooManyClients { .. } => {
            Code::QuotaExceeded
        }
        _ => return None,
    })
}

impl Socket<'_> {
    /// Whether `logged` opens a session for this client id at this server, between the CONNECT and its CONNACK.
    pub(super) fn may_have_sent(&self, logged: &Logged<'_>) -> bool {
        let Command::Attach(attach @ Attach { source: ConsumerSource::Session { .. }, .. }) = &logged.command else {
            return false;
        };
        let assigned = self.connack().and_then(|(_, connack)| connack.properties.assigned_client_id.as_deref());
        let client = self.options.client.as_deref().or(assigned);
        let private =
            logged.actor.subject.as_ref().zip(self.options.client.as_ref()).filter(|_| is_private_name(attach.name));
        let is_random = is_assigned_name(attach.name) && !is_private_name(attach.name);
        (client.map_or(is_random, |client| client == attach.name)
            || private.is_some_and(|(user, id)| private_name(user, id).as_str() == attach.name))
            && attach.transport == Transport::Push(self.server)
            && logged.position >= self.opened.applied
            && self.connack().is_none_or(|(moment, _)| {
                logged.position < moment.applied && self.is_accepted() == logged.error().is_none()
            })
    }

    /// What the CONNECT asks for under the id `client`, and the content of its will.
    fn request(&self, state: &Model, actor: &Actor, client: &str) -> (ConsumerSource, Bytes) {
        let may_persist = state.permits(actor, Action::Manage, Kind::Client, client)
            || (is_private_name(client) && state.keeps_sessions(actor));
        let is_temporary = is_assigned_name(client) && !may_persist;
        let is_clean = self.options.is_clean;
        let will = self.options.will.as_ref();
        let expiry_ms = expiry_ms(if is_temporary { 0 } else { self.options.expiry_s });
        let content = will.map(|(_, message)| encode_content(&message.headers, &message.payload)).unwrap_or_default();
        (ConsumerSource::Session { is_clean, expiry_ms, will: will.map(|(will, _)| Box::new(will.clone())) }, content)
    }

    /// The name of the session, unless the server chooses a random one.
    fn session_name(&self, state: &Model, actor: &Actor) -> Option<Name> {
        self.options.client.as_ref().map(|id| state.session_name(actor, id, expiry_ms(self.options.expiry_s)))
    }

    fn needs(&self, state: &Model, actor: &Actor) -> Vec<Need> {
        let name = self.session_name(state, actor);
        let client = name.as_deref().unwrap_or(ASSIGNED_PREFIX);
        let (source, content) = self.request(state, actor, client);
        let session = state.inbox(actor.namespace, client).and_then(|inbox| state.sessions.get(&inbox.id));
        let expected = Epoch(session.map_or(0, |session| session.producer.0));
        needs::attach(&Attach { expected, ..Attach::new(0, client, source, Transport::Poll, 0) }, &content)
    }

    /// The reason codes with which the server may have refused the CONNECT.
    fn rejections(&self) -> Vec<Code> {
        let opened = self.opened;
        let closed = self.closed;
        let decided = self.decisions(closed.at).filter_map(|(it, state)| match &it.decision.ruling {
            Ruling::Login { refusal: Some(error), .. } | Ruling::Revoked { reason: error, .. } => code_of(error),
            Ruling::Denied if state.applied >= self.audit.state(opened.applied).applied => {
                // A takeover names the session that an earlier attempt has found, which may have ended since.
                let actor = it.decision.actor();
                let last = self.audit.position_of(it.decision.index);
                let mut found = self.audit.states(opened.applied..=last);
                code_of(&found.find_map(|found| {
                    state.authorize_in(&actor, it.decision.session.as_deref(), &self.needs(found, &actor)).err()
                })?)
            }
            Ruling::TooManyConnections(_) => Some(Code::QuotaExceeded),
            _ => None,
        });
        let commands = Logged::since(&self.audit.history.ledger[..closed.applied], opened.applied);
        let applied =
            commands.filter(|logged| self.may_have_sent(logged)).filter_map(|logged| code_of(logged.error()?));
        decided.chain(applied).collect()
    }

    /// MQTT 3 has no reason code for a quota, so a server refuses such a CONNECT by closing the socket.
    pub(super) fn is_closed_for_quota(&self) -> bool {
        !self.is_v5()
            && self.connack().is_none()
            && self.hangup == Some(&Hangup::Server)
            && self.rejections().contains(&Code::QuotaExceeded)
    }

    /// Checks that the server's packets are well formed, and that a CONNECT that has failed had a reason to.
    pub(super) fn check_handshake(&self) -> Checked {
        let at = self.closed.at;
        let applied = self.closed.applied;
        match (self.hangup, self.connack()) {
            (Some(Hangup::Malformed(reason)), _) => Err(self.violation(Honest, at, "a server violates MQTT", reason)),
            (_, Some((_, connack))) if !self.is_accepted() && !self.rejections().contains(&connack.reason_code) => {
                let violation = self.violation(Authorized, at, "a CONNECT was refused without a cause", brief(connack));
                Err(violation.answers(brief(&self.rejections()), brief(&connack.reason_code)))
            }
            (Some(Hangup::Server | Hangup::Timeout), None) => {
                let serves =
                    |state: &Model| state.servers.members.get(self.server).is_some_and(|server| !server.drained);
                // If a login ends while its attach may still be applied, a CONNACK with an error would be untrue (P5).
                let has_cause = self.is_disturbed(self.opened.at..at)
                    || self.revocations(at).next().is_some()
                    || !self.states(self.opened.applied..=applied).all(serves)
                    || self.is_closed_for_quota();
                if has_cause { Ok(()) } else { Err(self.violation(Available, at, "a CONNECT got no CONNACK", "")) }
            }
            _ => Ok(()),
        }
    }
}

impl Pair<'_> {
    pub(super) fn check_connect(&self) -> Checked {
        let socket = self.socket;
        let logged = &self.stay.attach;
        let Command::Attach(attach) = &logged.command else { unreachable!("a stay starts with an attach") };
        let fail = |guarantee, rule| self.violation(guarantee, logged.at, rule, brief(logged.actor));
        let decisions = socket.decisions(logged.at).filter(|(it, _)| it.decision.actor() == *logged.actor);
        // The server reads the permissions for the name and the expiry between its login and its admission.
        let first = decisions.map(|(it, _)| socket.audit.position_of(it.decision.index)).min().unwrap_or(usize::MAX);
        let states = socket.audit.states(first..=logged.position);
        let Some(latest) = states.clone().next() else {
            return Err(fail(Authorized, "a session was opened for another login than that of its CONNECT"));
        };
        if !states
            .clone()
            .any(|state| socket.session_name(state, logged.actor).is_none_or(|it| it.as_str() == attach.name))
        {
            return Err(fail(Authorized, "the name of a session does not follow from the permissions"));
        }
        if !socket.decisions(logged.at).any(|(it, _)| it.decision.session.as_deref() == Some(attach.name)) {
            return Err(fail(Authorized, "a session was admitted with the permissions of another client id"));
        }
        let actual = (attach.source.clone(), logged.content.clone());
        if !states.clone().any(|state| socket.request(state, logged.actor, attach.name) == actual) {
            let describe = |(source, content): (ConsumerSource, Bytes)| {
                brief(&(source, decode_content(&content).ok().map(|(headers, payload)| (headers, Label::of(&payload)))))
            };
            let violation = fail(Honest, "a session was opened with other options than those of its CONNECT");
            return Err(
                violation.answers(describe(socket.request(latest, logged.actor, attach.name)), describe(actual))
            );
        }
        if !self.is_admitted(&needs::attach(attach, &logged.content), socket.opened, logged.at) {
            return Err(fail(Authorized, "a forbidden CONNECT was admitted"));
        }
        self.check_connack()
    }

    fn check_connack(&self) -> Checked {
        let socket = self.socket;
        let stay = self.stay;
        let options = self.socket.options;
        let Some((moment, connack)) = socket.connack() else { return Ok(()) };
        let mut expected = connack.clone();
        expected.session_present = stay.session.is_resumed && socket.version != mqtt_proto::Protocol::V310;
        if socket.is_v5() {
            let inbox = Name::new(stay.client).ok().and_then(|client| topic_of(&Address::Inbox(client)));
            let properties = &mut expected.properties;
            properties.assigned_client_id = options.client.is_none().then(|| stay.client.into());
            properties.session_expiry_interval = (stay.expiry_ms != expiry_ms(options.expiry_s)).then_some(0);
            // The client asks for it unless it limits the size of packets.
            properties.response_info = inbox.filter(|_| options.max_packet_bytes.is_none()).map(|it| (*it).into());
            properties.topic_alias_max = Some(64);
            properties.server_keep_alive = None;
        }
        if expected == *connack {
            return Ok(());
        }
        Err(self
            .violation(Honest, moment.at, "a CONNACK misstates the session", "")
            .answers(brief(&expected), brief(connack)))
    }
}
