//! Prints the next occurrences of cron expressions, for the comparison in `tests/interop/cron.sh`.
//!
//! Each line of input has an expression, a zone, an instant and a count, separated by tabs. Each line of output has that
//! many occurrences after the instant, or `error:` and the reason. Instants are milliseconds since the Unix epoch.

use std::error::Error;
use std::io::{self, Write};

use restante_calendar::Calendar;
use restante_proto::Timestamp;
use restante_proto::job::schedule::Timing;

fn main() -> Result<(), Box<dyn Error>> {
    let mut output = io::stdout().lock();
    for line in io::stdin().lines() {
        let line = line?;
        let [expression, zone, after, count] = line.split('\t').collect::<Vec<_>>()[..] else {
            return Err(format!("expected an expression, a zone, an instant and a count, not {line:?}").into());
        };
        match Calendar::new(&Timing::Cron { expression: expression.to_owned(), zone: zone.to_owned() }) {
            Ok(calendar) => {
                let occurrences = calendar.after(Timestamp(after.parse()?)).take(count.parse()?);
                writeln!(output, "{}", occurrences.map(|at| at.0.to_string()).collect::<Vec<_>>().join(" "))?;
            }
            Err(error) => writeln!(output, "error: {error}")?,
        }
    }
    Ok(())
}
