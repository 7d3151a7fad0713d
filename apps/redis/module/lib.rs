//! Makes an unmodified Redis server deterministic.
//!
//! The server loads this library twice. Loaded through `LD_PRELOAD`, it replaces the clocks and the
//! hash seed. Loaded as a Redis module, it filters every command (including those from scripts) and
//! adds the following commands:
//!
//! | Command | Effect |
//! |---|---|
//! | `hc.enter MICROS SEED WRITES` | sets the time and random seed for the following commands |
//! | `hc.leave` | returns the events since `hc.enter` |
//! | `hc.listeners TOPIC NAME COUNT` | sets the number of subscribers |
//! | `hc.expired KEY` | publishes an expiry notification |
//! | `hc.refuse` | returns the error for a write whose reply is too large |
//! | `hc.crashed` | returns the error for a write that crashes the server |
//! | `hc.deny` | returns the error for a command that scripts can't call |
//! | `hc.forbid` | returns the error for an operator-only command |
//! | `hc.save DIRECTORY` | forks a process that writes an RDB file |
//!
//! The node sends the time as a command of its own, so the time never changes in the middle of
//! another command, and log entries with different times can share a batch. All of the library's
//! state lives on the server's main thread.

#![cfg(target_os = "linux")]

mod addresses;
mod api;
mod clock;
mod counts;
#[path = "../src/event.rs"]
mod event;
mod events;
mod files;
#[path = "../src/server/handover.rs"]
mod handover;
mod memory;
mod ordered;
mod process;
mod random;
mod sandbox;
#[path = "../src/table.rs"]
#[allow(dead_code, reason = "shared with the service")]
mod table;
#[path = "../src/resp/write.rs"]
#[allow(dead_code, reason = "shared with the service")]
mod write;

use std::ffi::c_int;

use api::{Context, Filter, Handle, Value, parse};
use table::{Kind, Spec};

const CRASHED: &str = "ERR the outcome is unknown: this command or one beside it crashes the \
                       Redis server; the log of the nodes has details";

/// The module's entry point. Returns 0 on success.
#[unsafe(export_name = "RedisModule_OnLoad")]
extern "C" fn on_load(context: Context, _: Handle, _: c_int) -> c_int {
    let result = init(context);
    clock::start_at_epoch();

    match result {
        Ok(()) => 0,
        Err(missing) => {
            eprintln!("this server does not offer {missing}");
            1
        }
    }
}

/// The error names a feature that the server is missing.
fn init(context: Context) -> Result<(), &'static str> {
    let commands = [
        (c"hc.enter", c"deny-script"),
        (c"hc.leave", c"deny-script"),
        (c"hc.listeners", c"deny-script"),
        (c"hc.expired", c"deny-script"),
        (c"hc.refuse", c"deny-script"),
        (c"hc.crashed", c"deny-script"),
        (c"hc.forbid", c"deny-script"),
        (c"hc.save", c"deny-script"),
        // Prefixes for redirected commands, whose flags decide which scripts may call them.
        (c"hc.read", c"readonly"),
        (c"hc.deny", c"readonly"),
        (c"hc.write", c"write"),
        (c"hc.grow", c"write deny-oom"),
        (c"hc.publish", c"may-replicate"),
    ];

    context.load_api()?;
    random::check_support()?;
    context.register(&commands, on_command, on_filter)?;
    events::subscribe(context)?;
    addresses::hide()?;
    memory::install_oom_handler();
    sandbox::enter(context)?;
    process::exit_with_node(context)
}

/// Runs before every command. If the command can't run unchanged, redirects it to this module by
/// prepending one of our own command names.
extern "C" fn on_filter(filter: Filter) {
    let spec = Spec::find(filter.argument(0).unwrap_or_default(), filter.argument(1));

    // Scripts mustn't call commands that the table doesn't know, such as newer ones or names with a
    // zero byte.
    if spec.is_none_or(|spec| spec.kind == Kind::Container) && api::is_in_script() {
        filter.prepend("hc.read");
        return;
    }

    // Set the time before `hc.enter` runs, or the jump would show up in `SLOWLOG`.
    if spec.is_none()
        && filter.argument(0) == Some(b"hc.enter")
        && let Some(micros) = filter.argument(1).and_then(parse)
    {
        clock::set_wall_clock(micros);
    }

    // Check this before the arity, because the server may accept more arguments than the table, as
    // in `DEBUG RELOAD NOSAVE`.
    if clock::may_be_in_script()
        && spec.is_some_and(|spec| is_denied_to_scripts(spec, filter))
        && api::is_in_script()
    {
        filter.prepend("hc.deny");
        return;
    }

    let Some(spec) = spec.filter(|spec| spec.accepts(filter.len())) else {
        return;
    };

    if !spec.kind.is_read() && clock::may_be_in_script() {
        events::record_script_write();
    }
    counts::record_command(spec, filter.len());
    let starts_script = clock::count_command(spec);
    if starts_script {
        random::seed_lua();
    }

    let prefix = match (spec.name, spec.kind) {
        ("publish" | "spublish", _) => "hc.publish",
        (name, Kind::Read) if name.starts_with("pubsub") => "hc.read",
        (_, Kind::Refused(_)) => "hc.read",
        ("xadd", _) if has_idempotency_option(filter) => "hc.write",
        _ if !events::is_writing() => return,
        ("spop", _) => "hc.write",
        ("sort", _) => "hc.grow",
        (_, Kind::Unordered | Kind::Process) => "hc.read",
        _ => return,
    };
    filter.prepend(prefix);
}

/// Whether an `XADD` has Redis 8.6's `IDMP` or `IDMPAUTO` option before its entry id.
fn has_idempotency_option(filter: Filter) -> bool {
    let mut arguments = (2..filter.len() as c_int)
        .filter_map(|index| filter.argument(index))
        .filter(|argument| !matches!(*argument, b"~" | b"="));

    while let Some(option) = arguments.next() {
        let is_one_of = |names: &[&str]| names.iter().any(|name| table::is_keyword(option, name));
        if is_one_of(&["maxlen", "minid", "limit"]) {
            arguments.next();
        } else if !is_one_of(&["nomkstream", "keepref", "delref", "acked"]) {
            return is_one_of(&["idmp", "idmpauto"]);
        }
    }
    false
}

/// Whether scripts are barred from a command, even after `DEBUG SET-DISABLE-DENY-SCRIPTS`.
fn is_denied_to_scripts(spec: &Spec, filter: Filter) -> bool {
    match (spec.name, spec.kind) {
        // The module sends the kill commands itself, while the script is still running.
        ("select" | "script|kill" | "function|kill", _) => false,
        ("debug|protocol", _) => filter
            .argument(2)
            .is_some_and(|name| table::is_keyword(name, "push")),
        (_, Kind::Script | Kind::Subscription | Kind::Setting | Kind::Connection) => true,
        (name, _) => ["config|", "debug|", "eval", "fcall", "function|", "script|"]
            .iter()
            .any(|prefix| name.starts_with(prefix)),
    }
}

extern "C" fn on_command(context: Context, arguments: *const Handle, count: c_int) -> c_int {
    // SAFETY: the server passes `count` strings, which stay valid until this function returns.
    let arguments = unsafe { api::strings(arguments, count) };
    clock::refund_reading();

    let reply = execute(context, &arguments);
    context.reply(&reply.unwrap_or_else(|| Value::error("ERR syntax error")));
    0
}

/// Executes one of the module's `hc.*` commands.
fn execute(context: Context, arguments: &[&[u8]]) -> Option<Value> {
    match *arguments {
        [b"hc.enter", _, seed, writes] => {
            let seed = parse(seed)?;
            random::seed(seed);
            events::enter(writes == b"1", seed);
        }
        [b"hc.leave"] => return Some(Value::String(events::leave(context))),
        [b"hc.listeners", &[topic], name, count] => {
            events::set_listeners(topic, name, parse(count)?)
        }
        [b"hc.expired", key] => events::notify_expired(context, key),
        [b"hc.refuse"] => return Some(Value::error(write::TOO_LONG)),
        [b"hc.crashed"] => return Some(Value::error(CRASHED)),
        [b"hc.forbid"] => return Some(Value::error(write::DEBUG_DENIED)),
        [b"hc.deny", ..] => {
            return Some(Value::error(
                "ERR This Redis command is not allowed from script",
            ));
        }
        [b"hc.save", directory] => {
            let reply = match process::save(context, str::from_utf8(directory).ok()?) {
                Ok(()) => Value::Null,
                Err(error) => Value::error(&format!("ERR {error}")),
            };
            return Some(reply);
        }
        _ => return execute_redirected(context, &arguments[1..]),
    }
    Some(Value::Null)
}

/// Executes a command that [`on_filter`] redirected.
fn execute_redirected(context: Context, command: &[&[u8]]) -> Option<Value> {
    let spec = Spec::find(command.first()?, command.get(1).copied());
    let Some(spec) =
        spec.filter(|spec| spec.kind != Kind::Container && spec.accepts(command.len()))
    else {
        return Some(Value::error("ERR Unknown Redis command called from script"));
    };

    let refuse = |reason: &str| {
        let name = spec.name;
        Some(Value::error(&format!(
            "ERR '{name}' command is not allowed from scripts or transactions that may write: \
             {reason}"
        )))
    };
    match (spec.name, spec.kind) {
        (_, Kind::Refused(reason)) => refuse(reason),
        (_, Kind::Process) => refuse("its reply differs between replicas"),
        ("xadd", _) => Some(Value::error(
            "ERR IDMP is not supported: replicas would forget the ids of a producer at different \
             times",
        )),
        (name, _) if name.starts_with("pubsub|") => events::pubsub(name, &command[2..]),
        _ if !events::is_writing() => Some(Value::error(
            "ERR Write commands are not allowed from read-only scripts.",
        )),
        ("publish" | "spublish", _) => {
            let topic = if spec.name == "publish" {
                event::CHANNEL
            } else {
                event::SHARD
            };
            let receivers = events::publish(topic, command[1], command[2]);
            Some(Value::Integer(receivers))
        }
        (name, _) => Some(ordered::execute(context, name, command).unwrap_or_else(Value::Error)),
    }
}
