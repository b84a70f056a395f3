//! The command-line interface: argument parsing and dispatch to the subcommands.
//!
//! Client commands use `restante_client`, except `top`, which queries over HTTP. `serve` runs
//! `restante_server`. `cluster`, `demo` and `bench` spawn this executable to run servers as child processes.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use crate::commands::serve::reload::{Configuration, Reloader, Values};
use crate::commands::{
    amqp, app, auth, backup, bench, binding, bridge, cert, chat, clients, cluster, config, consume, context, cursor,
    delayed, demo, deregister, exchange, export, generate, health, inbox, init, job, login, mqtt, namespace,
    object_store, policy, prepare, quarantine, queue, quota, register, release, replay, request, restore, resume, role,
    schedule, send, serve, server, status, token, top, topic, usage, user, why, work, worker,
};
use crate::common::failure::{Exit, Failure};
use crate::common::{connection, logging, output};
use crate::help;

/// A durable, replicated message broker.
///
/// A queue shares its jobs among workers, a topic copies its messages to its subscribers, and a client is a registered
/// name with an inbox. A cluster usually has three servers. Once a message has its publish ack, it is synced to disk on
/// a majority of the servers and is delivered, even if servers fail.
#[derive(Debug, Parser)]
#[command(name = "restante", version, max_term_width = 110)]
#[command(after_long_help = [help::QUICK_START, help::REFERENCE].join("\n\n"))]
pub struct Arguments {
    /// TOML config file; flags and environment variables override it
    #[arg(long, value_name = "FILE", env = "RESTANTE_CONFIG", global = true, help_heading = "Settings")]
    config: Option<PathBuf>,
    #[command(flatten)]
    logging: logging::Logging,
    #[command(flatten)]
    connection: connection::ConnectArgs,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    Init(init::Init),
    Cert(cert::Cert),
    Prepare(prepare::Prepare),
    Serve(Box<serve::Serve>),
    Cluster(cluster::Cluster),
    Register(register::Register),
    Deregister(deregister::Deregister),
    Send(send::Send),
    Consume(consume::Consume),
    Peek(consume::Peek),
    Request(request::Request),
    Reply(request::Reply),
    Queue(queue::Queue),
    Work(work::Work),
    Worker(worker::Worker),
    Job(job::Job),
    Why(why::Why),
    Export(export::Export),
    Import(export::Import),
    Schedule(schedule::Schedule),
    Release(release::Release),
    Publish(send::Publish),
    Topic(topic::Topic),
    Cursor(cursor::Cursor),
    #[command(alias = "scheduled")]
    Delayed(delayed::Delayed),
    Mqtt(mqtt::Mqtt),
    Exchange(exchange::Exchange),
    Binding(binding::Binding),
    Policy(policy::Policy),
    Amqp(amqp::Amqp),
    Bridge(bridge::Bridge),
    Inbox(inbox::Inbox),
    Replay(replay::Replay),
    Chat(chat::Chat),
    Clients(clients::Clients),
    Status(status::Status),
    Health(health::Health),
    Top(top::Top),
    Backup(backup::Backup),
    Restore(restore::Restore),
    Resume(resume::Resume),
    ObjectStore(object_store::ObjectStoreCommand),
    Server(server::Server),
    Quota(quota::Quota),
    Usage(usage::Usage),
    Context(context::Context),
    Login(login::Login),
    Logout(login::Logout),
    Auth(auth::Auth),
    App(app::App),
    User(user::User),
    Role(role::Role),
    Token(token::Token),
    Namespace(namespace::Namespace),
    Config(config::Config),
    Quarantine(quarantine::Quarantine),
    Completions(generate::Completions),
    Man(generate::Man),
    Demo(demo::Demo),
    Bench(bench::Bench),
}

/// Parses the arguments, runs the command and returns its exit code.
pub fn main() -> ExitCode {
    match parse(|error| error.exit()).and_then(|(arguments, values)| start(&arguments, values)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            failure.print();
            failure.exit.code()
        }
    }
}

/// Parses the process arguments and the config file. Also returns the values of a server's settings.
fn parse(invalid: fn(clap::Error) -> Failure) -> Result<(Arguments, Values), Failure> {
    let mut command = Arguments::command();
    let arranged = help::arrange(command.clone(), std::env::args_os().skip(1));
    let mut matches = config::matches(arranged)?.map_err(invalid)?;
    config::check_connection_flags(&command, &matches)?;
    let values = config::serve_values(&command, &matches);
    let arguments =
        Arguments::from_arg_matches_mut(&mut matches).map_err(|error| invalid(error.format(&mut command)))?;
    Ok((arguments, values))
}

/// Parses a running server's arguments and config file again.
fn reread() -> Result<Configuration, Failure> {
    match parse(|error| Failure::new(Exit::Usage, error.to_string()))? {
        (Arguments { command: Command::Serve(serve), logging, .. }, values) => {
            Ok(Configuration { serve, logging, values })
        }
        _ => unreachable!("the arguments of a process do not change"),
    }
}

/// Warns of variables and config keys that have no effect. A client command may run in an application's environment, so
/// it reports only what looks like a typo.
fn warn_of_unused_settings(arguments: &Arguments) {
    for variable in config::unknown_variables(&Arguments::command()) {
        match &arguments.command {
            Command::Serve(_) => tracing::warn!("{variable}"),
            command if variable.similar.is_some() || matches!(command, Command::Config(_)) => {
                output::print_stderr(&format!("warning: {variable}"));
            }
            _ => {}
        }
    }
    let client = &arguments.connection;
    if let Command::Serve(serve) = &arguments.command
        && (client.tls || client.cert.is_some())
        && !serve.has_tls()
    {
        tracing::warn!(
            "the settings `tls` and `cert` are for client commands; without `tls-cert`, this server has no TLS"
        );
    }
}

fn start(arguments: &Arguments, values: Values) -> Result<(), Failure> {
    let is_server = matches!(arguments.command, Command::Serve(_));
    let audit_log = if let Command::Serve(serve) = &arguments.command { serve.audit_log() } else { None };
    let reloader = Reloader { read: reread, logs: arguments.logging.start(is_server, audit_log)?, values };
    warn_of_unused_settings(arguments);
    // Most commands only wait for servers and need one thread. Child processes must be spawned from the main thread,
    // because Linux sends the parent-death signal when the spawning *thread* exits.
    let threads = match &arguments.command {
        Command::Serve(serve) => serve.threads().unwrap_or_else(default_threads),
        // Use every core, so the load generator is not the bottleneck.
        Command::Bench(_) => std::thread::available_parallelism().map_or(1, usize::from),
        _ => 1,
    };
    if is_server {
        crate::common::memory::limit_arenas(threads);
    }
    if matches!(arguments.command, Command::Bench(_)) {
        // Each client has a connection, and macOS starts with a limit of 256.
        crate::common::system::raise_open_file_limit();
    }
    let mut builder = match threads {
        1 => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    if threads > 1 {
        builder.worker_threads(threads);
    }
    let cannot_start = |error| Failure::new(Exit::Failed, format!("cannot start the runtime: {error}"));
    let runtime = builder.enable_all().build().map_err(cannot_start)?;
    if is_server {
        return restante_runtime::run_server(runtime, run(arguments, reloader)).map_err(cannot_start)?;
    }
    let result = runtime.block_on(async {
        match run(arguments, reloader).await {
            Err(failure) if failure.is_not_found => Err(arguments.connection.with_namespace(failure).await),
            result => result,
        }
    });
    // Do not wait for blocking threads: one may be stuck in an uninterruptible read of stdin.
    runtime.shutdown_background();
    result
}

/// Returns a server's default number of worker threads: one per two cores, at most four.
///
/// Disk I/O has its own threads, and most server work is sequential. A message passes through several tasks, and with
/// few cores, waking another thread for each step costs more than the step itself.
fn default_threads() -> usize {
    std::thread::available_parallelism().map_or(1, |cores| (cores.get() / 2).clamp(1, 4))
}

async fn run(arguments: &Arguments, reloader: Reloader) -> Result<(), Failure> {
    let flags = &arguments.connection;
    // Only client commands read the contexts file, so that nothing in it can stop a server.
    let connection = || flags.resolve();
    match &arguments.command {
        Command::Init(init) => init.run(),
        Command::Cert(cert) => cert.run(),
        Command::Prepare(prepare) => prepare.run(),
        Command::Serve(serve) => {
            let configured_data =
                arguments.config.as_deref().and_then(|file| config::data_in(file, &Arguments::command()));
            serve.run(reloader, configured_data.as_deref()).await
        }
        Command::Cluster(cluster) => cluster.run(&arguments.logging, arguments.config.as_deref()).await,
        Command::Register(register) => register.run(&connection()?).await,
        Command::Deregister(deregister) => deregister.run(&connection()?).await,
        Command::Send(send) => send.run(&connection()?).await,
        Command::Consume(consume) => consume.run(&connection()?).await,
        Command::Peek(peek) => peek.run(&connection()?).await,
        Command::Request(request) => request.run(&connection()?).await,
        Command::Reply(reply) => reply.run(&connection()?).await,
        Command::Queue(queue) => queue.run(&connection()?).await,
        Command::Work(work) => work.run(&connection()?).await,
        Command::Worker(worker) => worker.run(&connection()?).await,
        Command::Why(why) => why.run(&connection()?).await,
        Command::Export(export) => export.run(&connection()?).await,
        Command::Import(import) => import.run(&connection()?).await,
        Command::Job(job) => job.run(&connection()?).await,
        Command::Release(release) => release.run(&connection()?).await,
        Command::Schedule(schedule) => schedule.run(&connection()?).await,
        Command::Publish(publish) => publish.run(&connection()?).await,
        Command::Topic(topic) => topic.run(&connection()?).await,
        Command::Cursor(cursor) => cursor.run(&connection()?).await,
        Command::Mqtt(mqtt) => mqtt.run(&connection()?).await,
        Command::Exchange(exchange) => exchange.run(&connection()?).await,
        Command::Binding(binding) => binding.run(&connection()?).await,
        Command::Policy(policy) => policy.run(&connection()?).await,
        Command::Amqp(amqp) => amqp.run(&connection()?).await,
        Command::Bridge(bridge) => bridge.run(&connection()?).await,
        Command::Delayed(delayed) => delayed.run(&connection()?).await,
        Command::Quota(quota) => quota.run(&connection()?).await,
        Command::Usage(usage) => usage.run(&connection()?).await,
        Command::Inbox(inbox) => inbox.run(&connection()?).await,
        Command::Replay(replay) => replay.run(&connection()?).await,
        Command::Chat(chat) => chat.run(&connection()?).await,
        Command::Clients(clients) => clients.run(&connection()?).await,
        Command::Status(status) => status.run(&connection()?).await,
        Command::Health(health) => health.run(flags.timeout()).await,
        Command::Top(top) => top.run(&connection()?).await,
        Command::Backup(backup) => backup.run(&connection()?).await,
        Command::Restore(restore) => restore.run().await,
        Command::Resume(resume) => resume.run(&connection()?).await,
        Command::ObjectStore(command) => command.run(connection).await,
        Command::Server(server) => server.run(&connection()?).await,
        Command::Context(context) => context.run(flags),
        Command::Login(login) => login.run(flags).await,
        Command::Logout(logout) => logout.run(flags).await,
        Command::Auth(auth) => auth.run(flags).await,
        Command::App(app) => app.run(&connection()?).await,
        Command::User(user) => user.run(&connection()?).await,
        Command::Role(role) => role.run(&connection()?).await,
        Command::Token(token) => token.run(&connection()?).await,
        Command::Namespace(namespace) => namespace.run(&connection()?).await,
        Command::Completions(completions) => completions.run(Arguments::command()),
        Command::Man(man) => man.run(Arguments::command()),
        Command::Config(config) => config.run(Arguments::command(), arguments.config.as_deref()),
        Command::Quarantine(quarantine) => quarantine.run(flags.timeout()).await,
        Command::Demo(demo) => demo.run().await,
        Command::Bench(bench) => bench.run(flags).await,
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::Arguments;

    #[test]
    fn arguments_are_well_formed() {
        Arguments::command().debug_assert();
    }
}
