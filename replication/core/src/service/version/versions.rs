//! The versions that a program can execute: [`Versions`].

use std::sync::Arc;

use super::{DESCRIPTOR_LEN_MAX, Descriptor};
use crate::Format;
use crate::service::Service;
use crate::service::schema::{Rules, Schema, compare};

/// The versions of a service that are compiled into a program: the newest one, and earlier ones
/// kept for [migrations](super::Migration).
///
/// If the cluster currently runs version N, the program executes the oldest of these versions whose
/// number is at least N.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Versions {
    /// Descriptors of the service versions whose code this program contains, oldest first. The last
    /// one is the program's own version.
    contained: Vec<Arc<Descriptor>>,
}

/// Reason why this program cannot execute the service version that a log, a snapshot or a running
/// cluster uses.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Incompatibility {
    /// The cluster and this program have services with different names.
    #[error(
        "the cluster has the service `{theirs}`, but this program has `{ours}`. Start the program \
         of that service, or give this one a cluster and a data directory of its own"
    )]
    OtherService {
        /// Name of the service in this program.
        ours: String,
        /// Name of the service that the cluster runs, according to its log or snapshot.
        theirs: String,
    },
    /// The cluster and this node use different [engines](crate::StateMachine::engine): external
    /// programs that execute the requests, such as `Redis 7.0`.
    #[error(
        "the cluster executes its requests with `{theirs}`, but this node has `{ours}`. Replicas \
         with different versions could diverge. Install the cluster's version on this machine"
    )]
    OtherEngine {
        /// Name and version of the external program with which this node executes requests, such as
        /// `Redis 7.0`.
        ours: String,
        /// Name and version of the external program with which the cluster executes its requests,
        /// such as `Redis 7.0`. The log or snapshot records it.
        theirs: String,
    },
    /// The cluster runs a higher version of the service than this program has.
    #[error(
        "the cluster executes version {needed} of the service, but this program has only version \
         {has}. Start the same program as on the other nodes: an upgraded cluster never goes back \
         to an earlier version"
    )]
    TooOld {
        /// The version of this program.
        has: u32,
        /// The version of the service that the cluster executes, which is newer than this
        /// program's.
        needed: u32,
    },
    /// The cluster has upgraded to the message and file formats of a later HovercRaft release,
    /// which this program does not support.
    #[error(
        "the cluster has changed to {needed} of HovercRaft, but this program knows only up to \
         {has}. Start the same program as on the other nodes: an upgraded cluster never goes back \
         to an earlier format"
    )]
    UnknownFormat {
        /// The latest version of HovercRaft's message and file formats that this program supports.
        has: Format,
        /// Version of the data and message layouts that the cluster uses, which is newer than any
        /// that this program knows.
        needed: Format,
    },
    /// The program has extended a type of the service without raising its `VERSION`.
    #[error(
        "this program and the cluster both have version {version} of the service, but their \
         {role} differ: {difference}. A changed schema needs a higher `VERSION`: raise it in the \
         program that has the change"
    )]
    SameVersion {
        /// The service version that both the program and the cluster have.
        version: u32,
        /// The kind of values whose types differ: requests, replies, events or states.
        role: &'static str,
        /// Description of the first difference between the program's types and the cluster's.
        difference: String,
    },
    /// This program would misread, or fail to decode, values of the service version that the
    /// cluster currently runs.
    #[error(
        "this program does not fit the {role} of version {version} of the service: {difference}. \
         To keep the change, {}give the service a `migration` from version {version}. If an \
         earlier program had that migration, use that program first",
        if *.is_raised { "" } else { "raise `VERSION` and " }
    )]
    Incompatible {
        /// The version of the service that is active in the log, snapshot or cluster that the
        /// program was checked against.
        version: u32,
        /// The kind of values whose types differ between this program and the cluster: requests,
        /// replies, events or state.
        role: &'static str,
        /// Describes the first difference between this program's types and those of the cluster's
        /// service version, with a remedy if there is a simple one.
        difference: String,
        /// Whether the service in this program has a higher version number than the one that the
        /// cluster runs. If not, the error message advises raising `VERSION`.
        is_raised: bool,
    },
    /// The program and the log disagree about the state migration for a version change that this
    /// node has yet to execute. The program has dropped a migration that the log still needs, or
    /// has one that the log lacks.
    #[error(
        "this node has yet to execute the change from version {from} to version {to} of the \
         service, and this program does not have the same migration for it as the cluster had. \
         Start the program of version {to} first, and wait until `cluster upgrade` shows its \
         snapshot"
    )]
    Migration {
        /// The version before the change.
        from: u32,
        /// The version after the change.
        to: u32,
    },
    /// The numbers of partitions differ.
    #[error(
        "the cluster has the service with {theirs} partitions, but this program has it with \
         {ours} (0 stands for a service that is not parallel). That number cannot change during \
         the life of a cluster; restore it"
    )]
    Partitions {
        /// Number of partitions into which this program's service splits its state; 0 if the
        /// service is not parallel.
        ours: usize,
        /// Number of partitions into which the service version that the cluster runs splits its
        /// state.
        theirs: usize,
    },
    /// The cluster's service and this program's service implement different traits: one is a
    /// `Service`, and the other a `StateMachine`.
    #[error(
        "version {version} of the service, which the cluster has, and this program are not of one \
         kind: one is a `Service` and the other a `StateMachine`. Only a `StateMachine` with a \
         higher `VERSION` can follow a `Service`"
    )]
    OtherKind {
        /// The version of the service that the cluster currently executes.
        version: u32,
    },
}

impl Versions {
    /// Creates the set of executable versions for a [`StateMachine`](crate::StateMachine), which
    /// works on raw bytes. The set contains only `version`.
    pub fn bytewise(name: &str, version: u32) -> Self {
        Self::only(Descriptor::bytewise(name, version))
    }

    pub(in crate::service) fn only(own: Descriptor) -> Self {
        Self {
            contained: vec![Arc::new(own)],
        }
    }

    /// Returns the versions that a program with the service `S` contains: that of `S`, and those of
    /// the previous services in its migrations. The error says why no node can run the service.
    pub(in crate::service) fn of<S: Service>(name: &str) -> Result<Self, String> {
        let own = Descriptor::of::<S>(name)?;
        let version = own.version();
        let len = own.emit().len();
        if len > DESCRIPTOR_LEN_MAX {
            return Err(format!(
                "the description of the service's types has {len} bytes, and at most \
                 {DESCRIPTOR_LEN_MAX} fit a log entry; use fewer types, or implement \
                 `StateMachine`"
            ));
        }
        let Some(migration) = S::migration() else {
            return Ok(Self::only(own));
        };
        if migration.version() >= version {
            return Err(format!(
                "the service has version {version}, and its migration begins at version {}; raise \
                 its `VERSION`",
                migration.version()
            ));
        }
        let mut versions = migration.initial().versions(name)?;
        if versions.own().partitions() != own.partitions() {
            return Err(
                "a migration cannot change the number of partitions; restore it".to_owned(),
            );
        }
        versions.contained.push(Arc::new(own));
        Ok(versions)
    }

    /// Returns a copy in which this program's own version of the service has the number `version`.
    /// Older supported versions are kept if their numbers are lower. Used by tests.
    #[must_use]
    pub fn with_version(&self, version: u32) -> Self {
        let previous = self
            .contained
            .iter()
            .rev()
            .skip(1)
            .rev()
            .filter(|previous| previous.version() < version);
        Self {
            contained: previous
                .cloned()
                .chain([Arc::new(self.own().with_version(version))])
                .collect(),
        }
    }

    /// Returns a copy of these service versions for a program that supports the message and file
    /// formats up to `format`.
    #[must_use]
    pub fn with_format(&self, format: Format) -> Self {
        Self {
            contained: self
                .contained
                .iter()
                .map(|version| Arc::new(version.with_format(format)))
                .collect(),
        }
    }

    pub(in crate::service) fn with_engine(&self, engine: &str) -> Self {
        Self {
            contained: self
                .contained
                .iter()
                .map(|version| Arc::new(version.with_engine(engine)))
                .collect(),
        }
    }

    /// The program's own version.
    pub fn own(&self) -> &Arc<Descriptor> {
        self.contained
            .last()
            .expect("a program has its own version")
    }

    /// Returns the newest version of the service that this program implements.
    #[inline]
    pub fn version(&self) -> u32 {
        self.own().version()
    }

    /// Decides whether the program can execute entries and restore snapshots of the version
    /// `in_force`. Every program is compatible with version 0, which stands for an empty log.
    ///
    /// # Errors
    /// The first reason why it cannot.
    pub fn check(&self, in_force: &Descriptor) -> Result<(), Incompatibility> {
        let version = in_force.version();
        if version == 0 {
            return Ok(());
        }
        if in_force.format() > self.own().format() {
            return Err(Incompatibility::UnknownFormat {
                has: self.own().format(),
                needed: in_force.format(),
            });
        }
        if in_force.name() != self.own().name() {
            return Err(Incompatibility::OtherService {
                ours: self.own().name().to_owned(),
                theirs: in_force.name().to_owned(),
            });
        }
        if in_force.engine() != self.own().engine() {
            let [ours, theirs] = [self.own().engine(), in_force.engine()].map(str::to_owned);
            return Err(Incompatibility::OtherEngine { ours, theirs });
        }
        let ours = self.contained.iter().find(|ours| ours.version() >= version);
        let ours = ours.ok_or(Incompatibility::TooOld {
            has: self.version(),
            needed: version,
        })?;
        if ours.partitions() != in_force.partitions() {
            return Err(Incompatibility::Partitions {
                ours: ours.partitions(),
                theirs: in_force.partitions(),
            });
        }
        let is_same_version = ours.version() == version;
        let (old, new) = match (in_force.schemas(), ours.schemas()) {
            (Some(old), Some(new)) => (old, new),
            (None, None) => return Ok(()),
            (Some(_), None) if !is_same_version => return Ok(()),
            _ => return Err(Incompatibility::OtherKind { version }),
        };
        let mut extended = None;
        for (((role, rules), old), (_, new)) in old.all().zip(new.all()) {
            let incompatible = |difference| Incompatibility::Incompatible {
                version,
                role,
                difference,
                is_raised: self.version() > version,
            };
            let mapping = compare(old, new, rules).map_err(incompatible)?;
            if let Some(removed) = mapping.removed() {
                return Err(incompatible(format!("{removed} is gone; keep it")));
            }
            extended = extended.or(mapping
                .added()
                .map(|added| (role, format!("{added} is new"))));
        }
        match extended.filter(|_| is_same_version) {
            Some((role, difference)) => Err(Incompatibility::SameVersion {
                version,
                role: plural(role),
                difference,
            }),
            None => Ok(()),
        }
    }

    /// Checks that this program can execute the log entry that changes the service version from
    /// `from` to `to`. The program that introduced version `to` decided whether this change
    /// migrates the service's state. This program must come to the same decision.
    ///
    /// # Errors
    /// The first reason why this program cannot execute the entry.
    pub fn check_change(&self, from: u32, to: &Descriptor) -> Result<(), Incompatibility> {
        self.check(to)?;
        let executor = |version| {
            self.contained
                .iter()
                .position(|ours| ours.version() >= version)
        };
        let is_change = (1..to.version()).contains(&from);
        let moves_later_rows = || {
            let next = executor(to.version()).filter(|next| Some(*next) != executor(from))?;
            let [previous, own, to] =
                [&*self.contained[next - 1], &*self.contained[next], to].map(Descriptor::schemas);
            Some(shares_extended_rows(
                previous?.state(),
                own?.state(),
                to?.state(),
            ))
        };
        let is_other = || {
            to.migrates(from) != (executor(from) != executor(to.version()))
                || moves_later_rows() == Some(true)
        };
        if is_change && is_other() {
            guard!("change-with-other-migration");
            return Err(Incompatibility::Migration {
                from,
                to: to.version(),
            });
        }
        Ok(())
    }

    /// Checks that this program can execute a log that was written under the service versions in
    /// `stored`, which lists them oldest first.
    ///
    /// # Errors
    /// The reason why the program cannot execute one of the versions, or the upgrade between two of
    /// them. If several versions are incompatible, the error is about the latest.
    pub fn check_log(&self, stored: &[Arc<Descriptor>]) -> Result<(), Incompatibility> {
        stored
            .iter()
            .rev()
            .try_for_each(|in_force| self.check(in_force))?;
        stored
            .windows(2)
            .try_for_each(|pair| self.check_change(pair[0].version(), &pair[1]))
    }

    /// Sentences about the parts of the service's types whose changes [`check`](Self::check) cannot
    /// see. A node logs them when it starts.
    pub fn warnings(&self) -> Vec<String> {
        let schemas = self
            .own()
            .schemas()
            .into_iter()
            .flat_map(|schemas| schemas.all());
        let gaps = schemas
            .flat_map(|((role, _), schema)| schema.gaps().into_iter().map(move |gap| (role, gap)));
        let warning = |(role, gap)| {
            format!(
                "a part of `{gap}` in the {role} of the service cannot be examined, so a change \
                 of it would go unnoticed. If it follows a type that validates its input in a \
                 tuple, give the fields names"
            )
        };
        gaps.map(warning).collect()
    }
}

/// Detects a row type that would make a migration give different results on different nodes. The
/// migration converts the state from the schema `previous` to the schema `to`; `own` is this
/// program's schema.
///
/// Returns true if a table's row type has gained fields since `to`, and this program uses the same
/// extended type in `previous`. A table carried over by the migration would then have a newer
/// layout here than on nodes whose program has version `to`.
fn shares_extended_rows(previous: &Schema, own: &Schema, to: &Schema) -> bool {
    let Ok(tables) = compare(to, own, Rules::State) else {
        return false;
    };
    own.rows().any(|(id, rows)| {
        let gets_fields = |from: &Schema| {
            compare(from, &rows, Rules::State)
                .ok()
                .map(|it| it.has_new_fields())
        };
        let in_force = tables.old_table(id).and_then(|table| to.pair_of(table));
        in_force.is_some_and(|[_, before]| gets_fields(&before) == Some(true))
            && previous
                .rows()
                .any(|(_, shared)| gets_fields(&shared) == Some(false))
    })
}

fn plural(role: &'static str) -> &'static str {
    if role == "state" { "states" } else { role }
}
