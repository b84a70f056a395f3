//! Ends a child process when its parent dies. Only Linux does that in the kernel.

use rustix::process::{Pid, getppid};
use tokio::process::Command;

use crate::common::failure::{Exit, Failure};

/// Arranges for this process to be killed when `parent` dies. Fails if it has died already.
pub fn die_with(parent: i32) -> Result<(), Failure> {
    let failed = |text: String| Failure::new(Exit::Failed, text);
    let is_alive = move || getppid() == Pid::from_raw(parent);
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))
        .map_err(|error| failed(format!("cannot set the parent-death signal: {error}")))?;
    #[cfg(not(target_os = "linux"))]
    restante_runtime::spawn(async move {
        while is_alive() {
            restante_runtime::sleep(std::time::Duration::from_millis(200)).await;
        }
        std::process::exit(i32::from(Exit::Failed as u8));
    });
    if is_alive() { Ok(()) } else { Err(failed(format!("parent process {parent} has already exited"))) }
}

/// Makes the kernel kill the child when the thread that spawns it exits.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "only the child can set its parent-death signal")]
pub fn die_with_this_process(command: &mut Command) {
    use rustix::process::{Signal, getpid, set_parent_process_death_signal};
    let parent = getpid();
    let set_signal = move || {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        // The parent may have died before the signal was set.
        if getppid() == Some(parent) { Ok(()) } else { Err(std::io::ErrorKind::Other.into()) }
    };
    // SAFETY: between fork and exec, the closure makes two system calls, and neither allocates nor takes a lock.
    unsafe { command.pre_exec(set_signal) };
}

/// Does nothing: on this system, a program that does not watch its parent outlives it.
#[cfg(not(target_os = "linux"))]
pub fn die_with_this_process(_command: &mut Command) {}
