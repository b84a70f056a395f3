//! Re-registration workload: repeatedly deregisters the client while others send to it, then registers it again.

use std::time::Duration;

use rand::RngExt;
use restante_client::{Client, Error};
use restante_proto::ErrorCode;

use super::client::{LocalServer, in_time, sleep_in_faults};
use crate::history::ScenarioName;
use crate::scenario::{ClientContext, Stage};
use std::sync::Arc;

pub(super) async fn run(mut seat: ClientContext, client: Client, me: Arc<LocalServer>) -> Result<(), String> {
    loop {
        let pause = Duration::from_millis(seat.random.random_range(100..4000));
        sleep_in_faults(&seat.stages, pause).await;
        if seat.stages.have_reached(Stage::Core) {
            return Ok(());
        }
        let Some(registration) = me.registration() else { return Ok(()) };
        let name = me.name.to_string();
        // Usually name the exact registration. Deregistering by name ends whichever registration holds the name when
        // the command is applied.
        let exactly = seat.random.random_bool(0.85);
        let asked = exactly.then_some(registration.id.0);
        me.write(ScenarioName::Deregistering { name: name.clone(), registration: asked });
        let asking = async {
            match exactly {
                true => client.deregister_exactly(&registration).await,
                false => client.deregister(&me.name).await,
            }
        };
        let answer = in_time::<_>(me.pen(), "deregistering", asking).await;
        match answer {
            Ok(()) | Err(Error::Rejected(ErrorCode::NotRegistered | ErrorCode::RegistrationEnded)) => {
                me.write(ScenarioName::Deregistered { name, registration: asked });
            }
            // The outcome is unknown: the command may still be applied at any time.
            Err(Error::TimedOut { .. } | Error::Unreachable { .. } | Error::Unknown { .. }) => {}
            Err(error) => return Err(format!("deregistering: {error}")),
        }
        if seat.random.random_bool(0.5) {
            sleep_in_faults(&seat.stages, Duration::from_millis(seat.random.random_range(0..500))).await;
        }
        me.register(&client).await?;
    }
}
