//! Variants of a job queue for the upgrade tests, selected by the `JOBS_PROGRAM` environment
//! variable. They all name their service `jobs`.
//!
//! | Variant | `VERSION` | Difference from `first` |
//! |---|---|---|
//! | `first` | 1 | |
//! | `appended` | 2 | appends a `Clear` request |
//! | `fields` | 2 | adds state fields at two depths, and a request that reads them |
//! | `inserted` | 1 | inserts a `Peek` request in the middle |
//! | `inserted-raised` | 2 | same as `inserted` |
//! | `migrated` | 2 | adds priorities to requests and state, and migrates from `first` |
//! | `third` | 3 | `migrated` without the migration |
//! | `other` | 1 | a counter |
//! | `tagged` | 1 | has requests that the encoding cannot represent |
//! | `hosts-plain`, `-flawed`, `-hidden` | 1 | hosts whose port has no attribute, or is left out |
//! | `rows-1` to `rows-3` | 1 to 3 | a table whose rows gain a field in each version |
//! | `blobs` | 1 | a table of strings |
//! | `shop`, `shop-2`, `shop-3` | 1 to 3 | a feed of orders |
//! | `till` | 2 | uses `#[hovercraft::service]` |
//! | `register` | 1 | takes rows, and notices if one is missing or repeated |
//! | `values` | 1 | stores values of many shapes |
//! | `desk` | 1 | offers with alarms, and no reads |
//! | `bank` | 1 | a parallel service with accounts |
//! | `alarms` | 1 | slow timers that are due together |
//! | `hangs`, `-parallel`, `-embedded` | 1 | calls that hang or overflow the stack |
//! | `depot`, `vaults` | 1 | a typed and a parallel service, whose data is in the samples |
//! | `prepared` | 1 | needs its `prepare` hook |
//! | `host` | 1 | nests the commands in its own clap parser |

mod alarms;
mod bank;
mod desk;
mod first;
mod frozen;
mod hangs;
mod host;
mod hosts;
mod prepared;
mod register;
mod rows;
mod shop;
mod till;
mod values;

use std::collections::BTreeMap;
use std::process::ExitCode;

use hovercraft::{App, Class, Context, Program, QueryContext, Service};
use serde::{Deserialize, Serialize};

use self::first::{Id, class};

mod appended {
    use super::first::{Job, Queue, Reply};
    use super::*;

    #[derive(Default, Serialize, Deserialize)]
    pub(super) struct Jobs {
        queue: Queue,
    }

    #[derive(Serialize, Deserialize)]
    pub(super) enum Request {
        List,
        Add(Id, String),
        Drop(Id),
        Clear,
    }

    impl Service for Jobs {
        type Request = Request;
        type Reply = Reply;
        type Event = ();

        const VERSION: u32 = 2;

        fn classify(request: &Request) -> Class {
            class(matches!(request, Request::List))
        }

        fn apply(&mut self, request: Request, context: &mut Context<'_>) -> Reply {
            match request {
                Request::Add(id, text) => _ = self.queue.jobs.insert(id, Job { text }),
                Request::Drop(id) => _ = self.queue.jobs.remove(&id),
                Request::Clear => self.queue.jobs.clear(),
                Request::List => {}
            }
            self.query(Request::List, context)
        }

        fn query(&self, _: Request, _: &QueryContext) -> Reply {
            self.queue
                .jobs
                .values()
                .map(|job| job.text.clone())
                .collect()
        }
    }
}

/// The new fields start accumulating when each node switches to this build, so they differ between
/// nodes until the version changes.
mod fields {
    use super::first::Reply;
    use super::*;

    #[derive(Default, Serialize, Deserialize)]
    pub(super) struct Jobs {
        #[serde(default)]
        writes: u32,
        queue: Queue,
    }

    #[derive(Default, Serialize, Deserialize)]
    struct Queue {
        jobs: BTreeMap<Id, Job>,
    }

    #[derive(Serialize, Deserialize)]
    struct Job {
        text: String,
        #[serde(default = "unknown")]
        origin: String,
    }

    fn unknown() -> String {
        "unknown".to_owned()
    }

    #[derive(Serialize, Deserialize)]
    pub(super) enum Request {
        List,
        Add(Id, String),
        Drop(Id),
        /// Returns the new fields. This is a write so that the replicas compare their replies.
        Audit,
    }

    impl Service for Jobs {
        type Request = Request;
        type Reply = Reply;
        type Event = ();

        const VERSION: u32 = 2;

        fn classify(request: &Request) -> Class {
            class(matches!(request, Request::List))
        }

        fn apply(&mut self, request: Request, context: &mut Context<'_>) -> Reply {
            match request {
                Request::Add(id, text) => {
                    let origin = "client".to_owned();
                    self.queue.jobs.insert(id, Job { text, origin });
                }
                Request::Drop(id) => _ = self.queue.jobs.remove(&id),
                Request::Audit => {
                    let origins = self.queue.jobs.values().map(|job| job.origin.clone());
                    return origins.chain([format!("{} writes", self.writes)]).collect();
                }
                Request::List => {}
            }
            self.writes += 1;
            self.query(Request::List, context)
        }

        fn query(&self, _: Request, _: &QueryContext) -> Reply {
            self.queue
                .jobs
                .values()
                .map(|job| job.text.clone())
                .collect()
        }
    }
}

/// `Peek` takes over the encoding that `Drop` has in `first`.
mod inserted {
    use super::first::{Job, Queue, Reply};
    use super::*;

    #[derive(Default, Serialize, Deserialize)]
    pub(super) struct Jobs<const VERSION: u32> {
        queue: Queue,
    }

    #[derive(Serialize, Deserialize)]
    pub(super) enum Request {
        List,
        Add(Id, String),
        Peek(Id),
        Drop(Id),
    }

    impl<const VERSION: u32> Service for Jobs<VERSION> {
        type Request = Request;
        type Reply = Reply;
        type Event = ();

        const VERSION: u32 = VERSION;

        fn classify(request: &Request) -> Class {
            class(matches!(request, Request::List | Request::Peek(_)))
        }

        fn apply(&mut self, request: Request, context: &mut Context<'_>) -> Reply {
            match request {
                Request::Add(id, text) => _ = self.queue.jobs.insert(id, Job { text }),
                Request::Drop(id) => _ = self.queue.jobs.remove(&id),
                Request::List | Request::Peek(_) => {}
            }
            self.query(Request::List, context)
        }

        fn query(&self, request: Request, _: &QueryContext) -> Reply {
            let is_wanted = |id: &Id| !matches!(request, Request::Peek(wanted) if wanted != *id);
            self.queue
                .jobs
                .iter()
                .filter(|(id, _)| is_wanted(id))
                .map(|(_, job)| job.text.clone())
                .collect()
        }
    }
}

mod migrated {
    use hovercraft::service::Migration;

    use super::first::Reply;
    use super::*;

    /// Priority given to jobs migrated from version 1.
    const NORMAL: u8 = 5;

    /// Jobs ordered by priority. Only version 2 includes the migration from `first`.
    #[derive(Default, Serialize, Deserialize)]
    pub(super) struct Jobs<const VERSION: u32>(BTreeMap<(u8, Id), String>);

    #[derive(Serialize, Deserialize)]
    pub(super) enum Request {
        Add { priority: u8, id: Id, text: String },
        List,
    }

    impl<const VERSION: u32> Service for Jobs<VERSION> {
        type Request = Request;
        type Reply = Reply;
        type Event = ();

        const VERSION: u32 = VERSION;

        fn migration() -> Option<Migration<Self>> {
            if VERSION != 2 {
                return None;
            }

            let convert = |old: first::Jobs| {
                let jobs = old.queue.jobs.into_iter();
                Self(jobs.map(|(id, job)| ((NORMAL, id), job.text)).collect())
            };
            Some(Migration::new(first::Jobs::default, convert))
        }

        fn classify(request: &Request) -> Class {
            class(matches!(request, Request::List))
        }

        fn apply(&mut self, request: Request, context: &mut Context<'_>) -> Reply {
            if let Request::Add { priority, id, text } = request {
                self.0.insert((priority, id), text);
            }
            self.query(Request::List, context)
        }

        fn query(&self, _: Request, _: &QueryContext) -> Reply {
            self.0
                .iter()
                .map(|((priority, _), text)| format!("{priority} {text}"))
                .collect()
        }
    }
}

/// Sums its requests. `first` would decode a 0 as `List`.
#[derive(Default, Serialize, Deserialize)]
struct Other(u64);

impl Service for Other {
    type Request = u8;
    type Reply = u64;
    type Event = ();

    fn classify(_: &u8) -> Class {
        Class::Write
    }

    fn apply(&mut self, amount: u8, _: &mut Context<'_>) -> u64 {
        self.0 += u64::from(amount);
        self.0
    }

    fn query(&self, _: u8, _: &QueryContext) -> u64 {
        self.0
    }
}

mod tagged {
    use super::*;

    #[derive(Default, Serialize, Deserialize)]
    pub(super) struct Jobs(Vec<String>);

    #[derive(Serialize, Deserialize)]
    #[serde(tag = "type")]
    pub(super) enum Request {
        Add { text: String },
    }

    impl Service for Jobs {
        type Request = Request;
        type Reply = ();
        type Event = ();

        fn classify(_: &Request) -> Class {
            Class::Write
        }

        fn apply(&mut self, Request::Add { text }: Request, _: &mut Context<'_>) {
            self.0.push(text);
        }

        fn query(&self, _: Request, _: &QueryContext) {}
    }
}

/// Leaves out the simulator, which would be slow to compile for every service.
fn run<S: Service + Default>() -> ExitCode {
    Program::new("jobs").app(App::new("jobs", S::default)).run()
}

/// Embeds a node, given the arguments `node --id ID --config FILE`.
fn embed_hangs() -> ExitCode {
    tracing_subscriber::fmt().with_ansi(false).init();
    let arguments: Vec<String> = std::env::args().collect();
    let id = hovercraft::NodeId(arguments[3].parse().expect("the id is a number"));
    let config = hovercraft::ClusterConfig::load(&arguments[5]).expect("the file is valid");

    let node = hovercraft::Node::spawn(&config, id, "jobs", hangs::Hangs::default);
    match node.and_then(|node| node.blocking_stopped()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}

fn main() -> ExitCode {
    match std::env::var("JOBS_PROGRAM").unwrap_or_default().as_str() {
        "first" => run::<first::Jobs>(),
        "appended" => run::<appended::Jobs>(),
        "fields" => run::<fields::Jobs>(),
        "inserted" => run::<inserted::Jobs<1>>(),
        "inserted-raised" => run::<inserted::Jobs<2>>(),
        "migrated" => run::<migrated::Jobs<2>>(),
        "third" => run::<migrated::Jobs<3>>(),
        "hangs" => run::<hangs::Hangs>(),
        "hangs-parallel" => run::<hovercraft::service::Parallel<hangs::Hangs>>(),
        "hangs-embedded" => embed_hangs(),
        "host" => host::main(),
        "prepared" => prepared::main(),
        "hosts-plain" => run::<hosts::plain::Hosts>(),
        "hosts-flawed" => run::<hosts::flawed::Hosts>(),
        "hosts-hidden" => run::<hosts::hidden::Hosts>(),
        "other" => run::<Other>(),
        "tagged" => run::<tagged::Jobs>(),
        "blobs" => run::<lab::blobs::Blobs>(),
        "shop" => run::<shop::Shop<1>>(),
        "shop-2" => run::<shop::Shop<2>>(),
        "shop-3" => run::<shop::Shop<3>>(),
        "till" => run::<till::Till>(),
        "register" => run::<register::Register>(),
        "values" => run::<values::Values>(),
        "alarms" => run::<alarms::Alarms>(),
        "desk" => run::<desk::Desk>(),
        "bank" => run::<hovercraft::service::Parallel<bank::Accounts>>(),
        "depot" => run::<frozen::Depot>(),
        "vaults" => run::<hovercraft::service::Parallel<frozen::Vault>>(),
        "rows-1" => run::<rows::Rows<rows::First>>(),
        "rows-2" => run::<rows::Rows<rows::Second>>(),
        "rows-3" => run::<rows::Rows<rows::Third>>(),
        unknown => {
            eprintln!(
                "JOBS_PROGRAM is {unknown:?}; see {} for the valid values",
                file!()
            );
            ExitCode::from(2)
        }
    }
}
