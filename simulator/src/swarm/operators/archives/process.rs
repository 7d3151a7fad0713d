//! A `cluster backup --follow` process. Like the real command, it follows the log and takes bases
//! concurrently.

use std::cell::RefCell;
use std::path::Path;
use std::rc::Rc;

use hovercraft_admin::operator::{BackupError, Operator, OperatorError};
use hovercraft_archive::{
    ArchiveError, Archiver, ArchiverConfig, ArchiverError, Staging, Status, Unsigned, Upkeep,
    UpkeepReport,
};
use hovercraft_core::file_system::Files;
use hovercraft_core::snapshot::SnapshotInfo;
use hovercraft_storage::backups::Backup;
use r2p2::{Address, Instant};

use super::DIRECTORY;
use crate::World;
use crate::swarm::operators::backups::is_explained_by_faults;
use crate::swarm::terminal::{Link, Purpose, Terminal, UNLIMITED, command_time};

#[derive(Debug)]
pub(super) enum Event {
    /// The archiver finished a step. `now` is on its own clock.
    Stepped {
        now: Instant,
        status: Status,
    },
    DiskFailed(String),
    /// A base failed for a reason that no cluster fault explains.
    BaseFailed(String),
    Exited(Result<(), ArchiverError>),
}

#[derive(Debug)]
pub(super) struct Process {
    files: Files,
    log_terminal: Terminal<Result<(), ArchiverError>>,
    base_terminal: Terminal<Result<(Staging, SnapshotInfo), BackupError>>,
    shared: Rc<RefCell<Shared>>,
}

#[derive(Debug, Default)]
struct Shared {
    base: Base,
    members: Vec<Address>,
    upkeep: Option<Upkeep>,
    upkeep_report: Option<UpkeepReport>,
    is_stopping: bool,
    events: Vec<Event>,
}

#[derive(Debug, Default)]
enum Base {
    #[default]
    NoChange,
    Wanted,
    Finished(Option<Backup>),
}

impl Process {
    pub(super) fn start(world: &mut World, files: Files, config: ArchiverConfig) -> Self {
        let now = command_time(world.now());
        let archiver = Archiver::new(
            now,
            &files,
            Path::new(DIRECTORY),
            Box::new(Unsigned),
            config,
        );
        let shared = Rc::new(RefCell::new(Shared::default()));

        let mut follower = Terminal::new(Purpose::Archiver);
        let follower_shared = Rc::clone(&shared);
        follower.start(world, "backup --follow", None, async move |operator| {
            run_archiver(archiver, operator, &follower_shared).await
        });

        Self {
            files,
            log_terminal: follower,
            base_terminal: Terminal::new(Purpose::Bases),
            shared,
        }
    }

    pub(super) fn ask_to_stop(&self) {
        self.shared.borrow_mut().is_stopping = true;
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.shared.borrow().is_stopping
    }

    pub(super) fn take_upkeep(&self) -> Option<Upkeep> {
        self.shared.borrow_mut().upkeep.take()
    }

    pub(super) fn finish_upkeep(&self, report: UpkeepReport) {
        self.shared.borrow_mut().upkeep_report = Some(report);
    }

    pub(super) fn kill(mut self, world: &mut World) {
        self.log_terminal.interrupt(world);
        self.base_terminal.interrupt(world);
    }

    /// Advances the archiver and any base backup that it requested, and returns the new events.
    pub(super) fn poll(&mut self, world: &mut World) -> Vec<Event> {
        let exit = self.log_terminal.poll(world);

        if matches!(self.shared.borrow().base, Base::Wanted) {
            self.shared.borrow_mut().base = Base::NoChange;
            let files = self.files.clone();
            let members = self.shared.borrow().members.clone();
            self.base_terminal
                .start(world, "backup", None, async move |operator| {
                    operator.add_member_addresses(&members);
                    let mut staging = Staging::open(&files, Path::new(DIRECTORY))?;
                    let copied = operator
                        .backup(None, staging.store(), UNLIMITED, &mut |_, _| {})
                        .await?;
                    Ok((staging, copied.info))
                });
        }
        if let Some(copied) = self.base_terminal.poll(world) {
            let base = self.publish(world, copied);
            self.shared.borrow_mut().base = Base::Finished(base);
        }

        let mut events = std::mem::take(&mut self.shared.borrow_mut().events);
        events.extend(exit.map(Event::Exited));
        events
    }

    /// Moves a copied base backup into the archive.
    fn publish(
        &self,
        world: &mut World,
        copied: Result<(Staging, SnapshotInfo), BackupError>,
    ) -> Option<Backup> {
        let events = &mut self.shared.borrow_mut().events;
        let now = world.true_time_of_day();
        let published = match copied {
            Ok((staging, info)) => match staging.publish_base(&info, now, &Unsigned) {
                Err(ArchiveError::ClusterWithoutId) => return None,
                published => published.map_err(|error| error.to_string()),
            },
            Err(BackupError::Storage(error)) => Err(error.detail()),
            // A restore or recovery replaced the cluster.
            Err(BackupError::Operator(
                OperatorError::OtherCluster { .. } | OperatorError::TwoClusters { .. },
            )) => {
                return None;
            }
            Err(error) => {
                if !is_explained_by_faults(&error) {
                    events.push(Event::BaseFailed(error.to_string()));
                }
                return None;
            }
        };

        let base = match published {
            Ok(base) => base,
            Err(error) => {
                events.push(Event::DiskFailed(error));
                return None;
            }
        };
        world.tally_mut().count("archive_bases");
        Some(base)
    }
}

/// Runs the archiver until it's asked to stop, and requests base backups through `shared`.
async fn run_archiver(
    mut archiver: Archiver,
    operator: &mut Operator<Link>,
    shared: &RefCell<Shared>,
) -> Result<(), ArchiverError> {
    while !shared.borrow().is_stopping {
        archiver.step(&mut **operator).await?;

        let now = operator.now();
        let shared = &mut *shared.borrow_mut();
        if let Base::Finished(base) = &shared.base {
            archiver.finish_base(now, base.as_ref());
            shared.base = Base::NoChange;
        }
        if let Some(report) = shared.upkeep_report.take() {
            archiver.finish_upkeep(now, report);
        }
        if archiver.start_base(now) {
            shared.base = Base::Wanted;
            shared.members = archiver.member_addresses().to_vec();
        }
        if let Some(upkeep) = archiver.start_upkeep(now) {
            shared.upkeep = Some(upkeep);
        }
        shared.events.push(Event::Stepped {
            now,
            status: archiver.status(now),
        });
    }
    Ok(archiver.finish(&mut **operator).await?)
}
