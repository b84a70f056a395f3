//! Describes the subscribers that will make publishers wait, and the queues that need a choice, with the commands that settle it.

use restante_proto::Name;
use restante_proto::monitoring::explanation::Advice;
use restante_proto::queue::controls::QueueProblem;
use restante_state::{BlockingRoute, Filling, StandstillDetail};

use crate::monitoring::explanation::{Commands, counted, duration, manual};
use crate::monitoring::health::shell_word;

/// A queue or an inbox that routes lead to.
#[derive(Clone, Copy)]
pub(super) struct Subscriber<'a> {
    pub name: &'a Name,
    pub is_queue: bool,
    /// Number of the messages that it holds.
    pub messages: u64,
    pub commands: Commands<'a>,
}

impl Subscriber<'_> {
    /// The code, the message and the advice of its problem.
    pub fn describe(self, detail: &StandstillDetail) -> (&'static str, String, Vec<Advice>) {
        match detail {
            StandstillDetail::Filling(filling) => {
                let is_full_queue = filling.is_full && self.is_queue;
                let code = if is_full_queue { QueueProblem::QueueFull.code() } else { "subscriber_filling" };
                (code, self.filling_message(filling), self.cures(filling))
            }
            StandstillDetail::UnstatedSkip { filter } => {
                let message = format!(
                    "no one has chosen what {} does with the publishes to {filter} when it is full: it keeps them beyond its own \
                     limits, and misses them at the cluster's",
                    self.title()
                );
                let advice = vec![
                    self.subscribe("To lose nothing, make publishers wait", filter, "reject"),
                    self.subscribe("Or let it miss messages at its own limits", filter, "skip"),
                ];
                ("when_full_unstated", message, advice)
            }
        }
    }

    fn title(self) -> String {
        let kind = if self.is_queue { "queue" } else { "inbox" };
        format!("the {kind} {} in namespace {}", self.name, self.commands.namespace)
    }

    fn filling_message(self, filling: &Filling) -> String {
        let publishers = match &filling.route {
            BlockingRoute::Subscription(filter) | BlockingRoute::Session(filter) => format!("publishers to {filter}"),
            BlockingRoute::Binding => "publishers to its topics on amq.topic".to_owned(),
        };
        let title = self.title();
        let messages = counted(self.messages, "message");
        if filling.is_full {
            return format!("{title} is full: it holds {messages}, and {publishers} wait or are rejected");
        }
        let time =
            filling.left_ms.map(|ms| format!(" in about {} at the current rate,", duration(ms))).unwrap_or_default();
        let percent = filling.percent;
        format!(
            "{title} holds {messages}, which is {percent}% of its limit: once it is full,{time} {publishers} will wait or be rejected"
        )
    }

    fn cures(self, filling: &Filling) -> Vec<Advice> {
        let Self { commands, is_queue, .. } = self;
        let name = shell_word(self.name);
        let why = if is_queue { format!("why {name}") } else { format!("why --inbox {name}") };
        let mut advice = vec![commands.advise("Start or add consumers. See why its messages wait", why)];
        if filling.is_offline {
            advice.push(
                commands.advise("Or raise the quotas", "quota set --offline-bytes SIZE --offline-session-bytes SIZE"),
            );
        } else if is_queue {
            advice.push(
                commands.advise("Or raise its limits", format!("queue set {name} --max-messages N --max-bytes SIZE")),
            );
            advice.push(commands.advise(
                "Or, if an AMQP argument or a policy limits it, override that",
                format!("queue override {name} --argument x-max-length=N"),
            ));
        } else {
            advice.push(commands.advise("Or raise its limit", format!("inbox set {name} --max-bytes SIZE")));
        }
        match &filling.route {
            BlockingRoute::Subscription(filter) => {
                advice.push(self.subscribe("Or let it miss messages while it is full", filter, "skip"));
                let unsubscribe = format!("{} unsubscribe {name} {}", self.noun(), shell_word(filter));
                advice.push(commands.advise("Or unsubscribe it", unsubscribe));
            }
            BlockingRoute::Session(_) => {
                let skip = "Or let offline sessions miss messages while they are full";
                advice.extend(filling.is_offline.then(|| commands.advise(skip, "quota set --offline-when-full skip")));
                advice.push(match is_queue {
                    true => manual("Or end the MQTT sessions of its members, if nothing needs its messages"),
                    false => commands.advise("Or end its session, if nothing needs its messages", format!("mqtt end-session {name}")),
                });
            }
            BlockingRoute::Binding => advice.push(commands.advise(
                "Or remove its bindings to amq.topic, or replace them by ones with the argument x-when-full=skip. See them",
                format!("binding list amq.topic --queue {name}"),
            )),
        }
        advice
    }

    /// The group of the commands that change its subscriptions.
    fn noun(self) -> &'static str {
        if self.is_queue { "queue" } else { "topic" }
    }

    fn subscribe(self, text: &str, filter: &str, when_full: &str) -> Advice {
        let subscription = format!("{} {}", shell_word(self.name), shell_word(filter));
        self.commands.advise(text, format!("{} subscribe {subscription} --when-full {when_full}", self.noun()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe(is_queue: bool, detail: StandstillDetail) -> (&'static str, String, Vec<String>) {
        let commands = Commands { namespace: &Name::new("shop").unwrap() };
        let subscriber = Subscriber { name: &Name::new("audit").unwrap(), is_queue, messages: 6, commands };
        let (code, message, advice) = subscriber.describe(&detail);
        (code, message, advice.into_iter().filter_map(|it| it.command).collect())
    }

    #[test]
    fn filling_subscriber_is_named_with_its_time_and_its_cures() {
        let route = BlockingRoute::Subscription("orders.>".to_owned());
        let filling = Filling { route, percent: 60, left_ms: Some(600_000), is_full: false, is_offline: false };
        let (code, message, commands) = describe(false, StandstillDetail::Filling(filling.clone()));
        assert_eq!(code, "subscriber_filling");
        assert_eq!(
            message,
            "the inbox audit in namespace shop holds 6 messages, which is 60% of its limit: once it is full, in about 10 min at the \
             current rate, publishers to orders.> will wait or be rejected"
        );
        assert!(
            commands
                .contains(&"restante topic subscribe audit 'orders.>' --when-full skip --namespace shop".to_owned())
        );
        assert_eq!(describe(true, StandstillDetail::Filling(Filling { is_full: true, ..filling })).0, "queue_full");
    }

    #[test]
    fn unstated_skip_offers_both_choices() {
        let (_, _, commands) = describe(true, StandstillDetail::UnstatedSkip { filter: "orders".to_owned() });
        let choice = |policy| format!("restante queue subscribe audit orders --when-full {policy} --namespace shop");
        assert_eq!(commands, ["reject", "skip"].map(choice));
    }
}
