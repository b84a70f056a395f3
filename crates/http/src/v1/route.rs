//! The routes of `/v1`.

use super::problem::Problem;
use super::query::INTEGER_MAX;
use crate::route::percent_decoded;
use restante_proto::{Id, Name, Offset, ProducerId, Sequence};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Route {
    OpenApi,
    Docs,
    Status,
    Events,
    Clients,
    Register,
    Client(Name),
    Deregister(Name),
    Send,
    SendBatch,
    Request,
    Inbox(Name),
    InboxEvents(Name),
    InboxSocket(Name),
    Message(Name, Offset),
    Ack(Name),
    Attach(Name),
    Detach(Name),
    OpenProducer,
    Producer(ProducerId),
    CloseProducer(ProducerId),
    Put(ProducerId, Sequence),
    Receipts(ProducerId),
    Topics,
    CreateTopic,
    DeleteTopic(Name),
    Subscribers(Name),
    Join(Name, Name),
    Leave(Name, Name),
    Subscriptions(Name),
    Subscribe(Name, String),
    Unsubscribe(Name, String),
    InboxSettings(Name),
    SetInbox(Name),
    Retained(Name),
    Presence,
    PresenceEvents,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum BadRoute {
    Path(Problem),
    Method(&'static str),
}

impl From<Problem> for BadRoute {
    fn from(problem: Problem) -> Self {
        Self::Path(problem)
    }
}

impl Route {
    pub fn parse(method: &str, path: &str) -> Result<Self, BadRoute> {
        let method = if method == "HEAD" { "GET" } else { method };
        let parts: Vec<String> = path.split('/').map(percent_decoded).collect();
        let parts: Vec<&str> = parts.iter().map(String::as_str).collect();
        let get = |route: Self| if method == "GET" { Ok(route) } else { Err(BadRoute::Method("GET, HEAD")) };
        let post = |route: Self| if method == "POST" { Ok(route) } else { Err(BadRoute::Method("POST")) };
        match parts[..] {
            ["openapi.json"] => get(Self::OpenApi),
            ["docs"] => get(Self::Docs),
            ["status"] => get(Self::Status),
            ["events"] => get(Self::Events),
            ["clients"] => match method {
                "GET" => Ok(Self::Clients),
                "POST" => Ok(Self::Register),
                _ => Err(BadRoute::Method("GET, HEAD, POST")),
            },
            ["clients", name] => match method {
                "GET" => Ok(Self::Client(client(name)?)),
                "DELETE" => Ok(Self::Deregister(client(name)?)),
                _ => Err(BadRoute::Method("GET, HEAD, DELETE")),
            },
            ["clients", name, "inbox"] => get(Self::Inbox(client(name)?)),
            ["clients", name, "inbox", "events"] => get(Self::InboxEvents(client(name)?)),
            ["clients", name, "inbox", "socket"] => get(Self::InboxSocket(client(name)?)),
            ["clients", name, "inbox", "settings"] => match method {
                "GET" => Ok(Self::InboxSettings(client(name)?)),
                "PUT" => Ok(Self::SetInbox(client(name)?)),
                _ => Err(BadRoute::Method("GET, HEAD, PUT")),
            },
            ["clients", name, "inbox", "retained"] => get(Self::Retained(client(name)?)),
            ["presence"] => get(Self::Presence),
            ["presence", "events"] => get(Self::PresenceEvents),
            ["clients", name, "inbox", "acks"] => post(Self::Ack(client(name)?)),
            ["clients", name, "inbox", "consumer"] => match method {
                "POST" => Ok(Self::Attach(client(name)?)),
                "DELETE" => Ok(Self::Detach(client(name)?)),
                _ => Err(BadRoute::Method("POST, DELETE")),
            },
            ["clients", name, "messages", offset] => {
                get(Self::Message(client(name)?, Offset(number(offset, "offset")?)))
            }
            ["messages"] => post(Self::Send),
            ["messages", "batch"] => post(Self::SendBatch),
            ["requests"] => post(Self::Request),
            ["producers"] => post(Self::OpenProducer),
            ["producers", producer] => {
                let producer = Id(number(producer, "producer")?);
                match method {
                    "GET" => Ok(Self::Producer(producer)),
                    "DELETE" => Ok(Self::CloseProducer(producer)),
                    _ => Err(BadRoute::Method("GET, HEAD, DELETE")),
                }
            }
            ["producers", producer, "receipts"] => get(Self::Receipts(Id(number(producer, "producer")?))),
            ["topics"] => match method {
                "GET" => Ok(Self::Topics),
                "POST" => Ok(Self::CreateTopic),
                _ => Err(BadRoute::Method("GET, HEAD, POST")),
            },
            ["topics", topic] => match method {
                "DELETE" => Ok(Self::DeleteTopic(client(topic)?)),
                _ => Err(BadRoute::Method("DELETE")),
            },
            ["topics", topic, "subscribers"] => get(Self::Subscribers(client(topic)?)),
            ["topics", topic, "subscribers", name] => match method {
                "PUT" => Ok(Self::Join(client(topic)?, client(name)?)),
                "DELETE" => Ok(Self::Leave(client(topic)?, client(name)?)),
                _ => Err(BadRoute::Method("PUT, DELETE")),
            },
            ["clients", name, "subscriptions"] => get(Self::Subscriptions(client(name)?)),
            ["clients", name, "subscriptions", filter] => match method {
                "PUT" => Ok(Self::Subscribe(client(name)?, filter.to_owned())),
                "DELETE" => Ok(Self::Unsubscribe(client(name)?, filter.to_owned())),
                _ => Err(BadRoute::Method("PUT, DELETE")),
            },
            ["producers", producer, at] => {
                let (producer, at) = (Id(number(producer, "producer")?), Sequence(number(at, "number of a send")?));
                match method {
                    _ if at == Sequence(0) => Err(Problem::invalid("sequences start at 1").into()),
                    "PUT" => Ok(Self::Put(producer, at)),
                    _ => Err(BadRoute::Method("PUT")),
                }
            }
            _ => Err(Problem::no_such_path().into()),
        }
    }
}

fn client(part: &str) -> Result<Name, Problem> {
    Name::new(part).map_err(|reason| Problem { status: 404, title: "Not Found", ..Problem::invalid(reason) })
}

fn number(part: &str, what: &str) -> Result<u64, Problem> {
    let digits = !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    let sequence = part.parse().ok().filter(|sequence| digits && *sequence <= INTEGER_MAX);
    sequence.ok_or_else(|| Problem::invalid(format!("{:?} is no {what}", part.chars().take(80).collect::<String>())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_path_has_its_methods() {
        let name = |text: &str| Name::new(text).unwrap();
        for (method, path, route) in [
            ("GET", "status", Route::Status),
            ("HEAD", "clients", Route::Clients),
            ("POST", "clients", Route::Register),
            ("DELETE", "clients/a%2Eb", Route::Deregister(name("a.b"))),
            ("GET", "clients/bob/inbox/events", Route::InboxEvents(name("bob"))),
            ("GET", "clients/bob/messages/7", Route::Message(name("bob"), Offset(7))),
            ("PUT", "producers/7/1", Route::Put(Id(7), Sequence(1))),
            ("GET", "producers/7/receipts", Route::Receipts(Id(7))),
            ("PUT", "topics/orders.new/subscribers/bob", Route::Join(name("orders.new"), name("bob"))),
            ("DELETE", "clients/bob/subscriptions/orders.%3E", Route::Unsubscribe(name("bob"), "orders.>".to_owned())),
        ] {
            assert_eq!(Route::parse(method, path), Ok(route), "{method} {path}");
        }
        assert_eq!(Route::parse("PATCH", "clients"), Err(BadRoute::Method("GET, HEAD, POST")));
        assert_eq!(Route::parse("GET", "producers/7/1"), Err(BadRoute::Method("PUT")));
        for (method, path, status) in [
            ("PUT", "nothing", 404),
            ("GET", "clients/no name", 404),
            ("PUT", "clients/bob/x", 404),
            ("PUT", "producers/+7/1", 400),
            ("PUT", "producers/7/0", 400),
            ("PUT", "status/", 404),
        ] {
            let Err(BadRoute::Path(problem)) = Route::parse(method, path) else { panic!("{path} is a path") };
            assert_eq!(problem.status, status, "{path}");
        }
    }
}
