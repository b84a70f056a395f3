//! Re-registration workload: repeatedly deregisters the client while others send to it, then registers it again.

use std::time::Duration;

use rand::RngExt;
use restante_client::{Client, Error};
use restante_proto::ErrorCode;

use super::client::{Profile, sleep_in_faults, with_deadline};
use crate::history::Observation;
use crate::scenario::{ClientContext, Stage};
use std::sync::Arc;

pub(super) async fn run(mut ctx: ClientContext, client: Client, profile: Arc<Profile>) -> Result<(), String> {
    loop {
        let pause = Duration::from_millis(ctx.rng.random_range(100..4000));
        sleep_in_faults(&ctx.stages, pause).await;
        if ctx.stages.have_reached(Stage::Core) {
            return Ok(());
        }
        let Some(registration) = profile.registration() else { return Ok(()) };
        let name = profile.name.to_string();
        // Usually name the exact registration. Deregistering by name ends whichever registration holds the name when
        // the command is applied.
        let exactly = ctx.rng.random_bool(0.85);
        let asked = exactly.then_some(registration.id.0);
        profile.write(Observation::Deregistering { name: name.clone(), registration: asked });
        let asking = async {
            match exactly {
                true => client.deregister_exactly(&registration).await,
                false => client.deregister(&profile.name).await,
            }
        };
        let answer = with_deadline::<_>(profile.journal_handle(), "deregistering", asking).await;
        match answer {
            Ok(()) | Err(Error::Rejected(ErrorCode::NotRegistered | ErrorCode::RegistrationEnded)) => {
                profile.write(Observation::Deregistered { name, registration: asked });
            }
            // The outcome is unknown: the command may still be applied at any time.
            Err(Error::TimedOut { .. } | Error::Unreachable { .. } | Error::Unknown { .. }) => {}
            Err(error) => return Err(format!("deregistering: {error}")),
        }
        if ctx.rng.random_bool(0.5) {
            sleep_in_faults(&ctx.stages, Duration::from_millis(ctx.rng.random_range(0..500))).await;
        }
        profile.register(&client).await?;
    }
}
