use std::collections::BTreeMap;
use std::sync::Arc;

use super::{DESCRIPTOR_LEN_MAX, Descriptor, Schemas};
use crate::Format;
use crate::service::Service;
use crate::service::schema::{Rules, Schema, compare};

/// The versions of a service compiled into a binary: its own, and earlier ones kept for
/// [migrations](super::Migration).
///
/// While version N is active, the binary runs the oldest of these that is at least N.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Versions {
    /// Oldest first, ending with the binary's own version.
    descriptors: Vec<Arc<Descriptor>>,
    /// The [flaws](Self::check_flawless) of those that have one, by version.
    flaws: BTreeMap<u32, Arc<str>>,
}

/// Why this binary can't execute the version used by a log, snapshot or running cluster.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Incompatibility {
    /// The service names differ.
    #[error(
        "the cluster runs the service `{theirs}`, but this build has `{ours}`. Start a build of \
         that service, or give this one its own cluster and data directory"
    )]
    OtherService {
        /// This binary's service.
        ours: String,
        /// The cluster's service.
        theirs: String,
    },
    /// The [engines](crate::StateMachine::engine) differ.
    #[error(
        "the cluster executes its requests with `{theirs}`, but this machine has `{ours}`, which \
         could give different results. Use a machine with the cluster's version and CPU \
         architecture. To change either, export the data and import it into a new cluster"
    )]
    OtherEngine {
        /// This node's engine, such as `Redis 7.0 for x86_64`.
        ours: String,
        /// The cluster's engine.
        theirs: String,
    },
    /// The active version is newer than this binary.
    #[error(
        "the cluster executes version {needed} of the service, but this build has only version \
         {has}. Start the same build as on the other nodes: an upgraded cluster never goes back \
         to an earlier version"
    )]
    TooOld {
        /// This binary's version.
        has: u32,
        /// The active version.
        needed: u32,
    },
    /// The cluster uses the wire and file formats of a later HovercRaft release.
    #[error(
        "the cluster has changed to {needed} of HovercRaft, but this build supports only up to \
         {has}. Start the same build as on the other nodes: an upgraded cluster never goes back \
         to an earlier format"
    )]
    UnknownFormat {
        /// The latest format that this binary supports.
        has: Format,
        /// The cluster's format.
        needed: Format,
    },
    /// One of the service's types has a [flaw](Versions::check_flawless), which the text describes.
    #[error("{0}. Until then, this build can only run in an existing cluster of format 1")]
    Flawed(Arc<str>),
    /// This binary extends one of the service's types without raising `VERSION`.
    #[error(
        "this build and the cluster both have version {version} of the service, but their {role} \
         differ: {difference}. A changed schema needs a higher `VERSION`: raise it in the build \
         that has the change"
    )]
    SameVersion {
        /// The version that both claim.
        version: u32,
        /// Which types differ: requests, replies, events or states.
        role: &'static str,
        /// The first difference.
        difference: String,
    },
    /// This binary would misread or fail to decode the active version's values.
    #[error(
        "this build is incompatible with the {role} of version {version} of the service: \
         {difference}. To keep the change, {}give the service a `migration` from version \
         {version}. If an earlier build had that migration, run that build first",
        if *.is_raised { "" } else { "raise `VERSION` and " }
    )]
    Incompatible {
        /// The active version.
        version: u32,
        /// Which types differ: requests, replies, events or state.
        role: &'static str,
        /// The first difference, with a fix if there is a simple one.
        difference: String,
        /// Whether this binary's `VERSION` is already higher than the active one.
        is_raised: bool,
    },
    /// This node has yet to execute a version change, and this binary has either dropped its
    /// migration or added one that the cluster didn't run.
    #[error(
        "this node has yet to execute the change from version {from} to version {to} of the \
         service, and this build does not have the same migration for it as the cluster had. \
         Start the version {to} build first, and wait until `cluster upgrade` shows its snapshot"
    )]
    Migration {
        /// The version before the change.
        from: u32,
        /// The version after the change.
        to: u32,
    },
    /// The partition counts differ.
    #[error(
        "the cluster runs the service `{name}` with {theirs} partitions, but this build has {ours} \
         (0 means that the service is not parallel). That number cannot change, even by restoring \
         a backup. Use a build with {theirs} partitions, or copy the data to a new cluster as \
         docs/operations/backups.md#moving-data-with-a-client describes"
    )]
    Partitions {
        /// The service's name.
        name: String,
        /// This binary's count, or 0 if its service isn't parallel.
        ours: usize,
        /// The cluster's count.
        theirs: usize,
    },
    /// One side implements `Service`, and the other `StateMachine`.
    #[error(
        "the cluster's version {version} of the service and this build are of different kinds: \
         one is a `Service` and the other a `StateMachine`. Only a `StateMachine` with a higher \
         `VERSION` can follow a `Service`"
    )]
    OtherKind {
        /// The active version.
        version: u32,
    },
}

impl Versions {
    /// Returns the single version of a [`StateMachine`](crate::StateMachine).
    pub fn bytewise(name: &str, version: u32) -> Self {
        Self::single(Descriptor::bytewise(name, version))
    }

    pub(in crate::service) fn single(own: Descriptor) -> Self {
        Self {
            descriptors: vec![Arc::new(own)],
            flaws: BTreeMap::new(),
        }
    }

    /// Returns the versions of `S` and its chain of migrations, or why no node could run it.
    pub(in crate::service) fn of<S: Service>(name: &str) -> Result<Self, String> {
        let mut own = Descriptor::of::<S>(name)?;
        let version = own.version();
        let flaw = Schemas::traced::<S>()?.flaw.map(|flaw| (version, flaw));
        if flaw.is_some() {
            // The cluster stays in format 1 while a member offers nothing newer.
            own = own.with_format(Format::FIRST);
        }

        if let Some((mark, field)) = own.newest_marked_field(..)
            && mark > version
        {
            return Err(format!(
                "the field `{field}` is marked with `Since::<{mark}>`, but the service has version \
                 {version}; raise its `VERSION`"
            ));
        }

        let len = own.with_format(Format::FIRST).emit().len();
        if len > DESCRIPTOR_LEN_MAX {
            return Err(format!(
                "the description of the service's types has {len} bytes, and at most \
                 {DESCRIPTOR_LEN_MAX} fit in a log entry; use fewer types, or implement \
                 `StateMachine`"
            ));
        }

        let Some(migration) = S::migration() else {
            return Ok(Self {
                flaws: flaw.into_iter().collect(),
                ..Self::single(own)
            });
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
        versions.descriptors.push(Arc::new(own));
        versions.flaws.extend(flaw);
        Ok(versions)
    }

    /// For tests: renumbers the binary's own version, keeping only the lower ones.
    #[must_use]
    pub fn with_version(&self, version: u32) -> Self {
        let earlier = &self.descriptors[..self.descriptors.len() - 1];
        let lower = earlier
            .iter()
            .filter(|descriptor| descriptor.version() < version);
        let own = Arc::new(self.own().with_version(version));
        Self {
            descriptors: lower.cloned().chain([own]).collect(),
            flaws: self.flaws.clone(),
        }
    }

    /// Returns a copy for a binary that supports formats up to `format`.
    #[must_use]
    pub fn with_format(&self, format: Format) -> Self {
        Self {
            descriptors: self
                .descriptors
                .iter()
                .map(|version| Arc::new(version.with_format(format)))
                .collect(),
            flaws: self.flaws.clone(),
        }
    }

    pub(in crate::service) fn with_engine(&self, engine: &str) -> Self {
        Self {
            descriptors: self
                .descriptors
                .iter()
                .map(|version| Arc::new(version.with_engine(engine)))
                .collect(),
            flaws: self.flaws.clone(),
        }
    }

    /// Returns the binary's own version.
    pub fn own(&self) -> &Arc<Descriptor> {
        self.descriptors
            .last()
            .expect("a binary contains its own version")
    }

    /// Returns the number of the binary's own version.
    #[inline]
    pub fn version(&self) -> u32 {
        self.own().version()
    }

    /// Fails if some values of the binary's own version would not survive their encoding, or if
    /// writes use a hash map.
    ///
    /// Such a *flawed* build may not found a cluster, or run in format 2. It does run in a cluster
    /// of format 1, whose nodes may have had the flaw all along, and hold the only copy of the
    /// data.
    pub fn check_flawless(&self) -> Result<(), Incompatibility> {
        self.check_flaw_of(self.version())
    }

    /// For tests, whose clusters are always new: fails like
    /// [`check_flawless`](Self::check_flawless).
    pub fn into_flawless(self) -> Result<Self, String> {
        self.check_flawless().map_err(|flaw| flaw.to_string())?;
        Ok(self)
    }

    fn check_flaw_of(&self, version: u32) -> Result<(), Incompatibility> {
        match self.flaws.get(&version) {
            Some(flaw) => Err(Incompatibility::Flawed(Arc::clone(flaw))),
            None => Ok(()),
        }
    }

    /// Checks that this binary can execute entries and restore snapshots of the `active` version.
    /// Version 0 stands for an empty log, and is always compatible.
    pub fn check(&self, active: &Descriptor) -> Result<(), Incompatibility> {
        let version = active.version();
        if version == 0 {
            return Ok(());
        }

        let own = self.own();
        // A flawed build offers only format 1, but the flaw is the better explanation.
        if active.format() > own.format() && self.check_flawless().is_ok() {
            return Err(Incompatibility::UnknownFormat {
                has: own.format(),
                needed: active.format(),
            });
        }
        if active.name() != own.name() {
            return Err(Incompatibility::OtherService {
                ours: own.name().to_owned(),
                theirs: active.name().to_owned(),
            });
        }
        if !is_same_engine(active.engine(), own.engine()) {
            return Err(Incompatibility::OtherEngine {
                ours: own.engine().to_owned(),
                theirs: active.engine().to_owned(),
            });
        }

        // The oldest version that is at least the active one would execute the log.
        let ours = self
            .descriptors
            .iter()
            .find(|ours| ours.version() >= version);
        let ours = ours.ok_or(Incompatibility::TooOld {
            has: self.version(),
            needed: version,
        })?;
        if active.format() > Format::FIRST {
            self.check_flaw_of(ours.version())?;
            self.check_flawless()?;
        }
        if ours.partitions() != active.partitions() {
            return Err(Incompatibility::Partitions {
                name: own.name().to_owned(),
                ours: ours.partitions(),
                theirs: active.partitions(),
            });
        }

        self.check_schemas(active, ours)
    }

    /// Checks that `ours` extends the schemas of `active`, and that it has a higher version if it
    /// adds anything.
    fn check_schemas(&self, active: &Descriptor, ours: &Descriptor) -> Result<(), Incompatibility> {
        let version = active.version();
        let is_same_version = ours.version() == version;
        let (old, new) = match (active.schemas(), ours.schemas()) {
            (Some(old), Some(new)) => (old, new),
            (None, None) => return Ok(()),
            // A later version may replace a `Service` with a `StateMachine`.
            (Some(_), None) if !is_same_version => return Ok(()),
            _ => return Err(Incompatibility::OtherKind { version }),
        };

        let mut first_addition = None;
        for (((role, rules), old), (_, new)) in old.all().zip(new.all()) {
            let incompatible = |difference| Incompatibility::Incompatible {
                version,
                role,
                difference,
                is_raised: self.version() > version,
            };
            let mapping =
                compare(old, new, rules).map_err(|mismatch| incompatible(mismatch.to_string()))?;
            if let Some(removed) = mapping.removed() {
                return Err(incompatible(format!("{removed} is gone; keep it")));
            }
            if !is_same_version && let Err(mismatch) = mapping.check_marks_after(version) {
                return Err(incompatible(mismatch.to_string()));
            }
            if first_addition.is_none()
                && let Some(added) = mapping.added()
            {
                first_addition = Some((role, format!("{added} is new")));
            }
        }

        match first_addition {
            Some((role, difference)) if is_same_version => Err(Incompatibility::SameVersion {
                version,
                role: plural(role),
                difference,
            }),
            _ => Ok(()),
        }
    }

    /// Checks that this binary can execute the entry that changes the version from `from` to `to`.
    ///
    /// This binary must run a migration at that entry exactly if the binary that introduced `to`
    /// did.
    pub fn check_change(&self, from: u32, to: &Descriptor) -> Result<(), Incompatibility> {
        self.check(to)?;

        let is_upgrade = (1..to.version()).contains(&from);
        if is_upgrade && self.migrates_differently(from, to) {
            guard!("change-with-other-migration");
            return Err(Incompatibility::Migration {
                from,
                to: to.version(),
            });
        }
        Ok(())
    }

    /// Compares this binary's upgrade with that of the binary that introduced `to`.
    fn migrates_differently(&self, from: u32, to: &Descriptor) -> bool {
        // This binary runs a migration if it uses different services for the two versions.
        let service_for = |version| {
            self.descriptors
                .iter()
                .position(|ours| ours.version() >= version)
        };
        let new_service = service_for(to.version());
        let would_migrate = service_for(from) != new_service;
        if would_migrate != to.has_migration_from(from) {
            return true;
        }
        if !would_migrate {
            return false;
        }

        // Both binaries migrate, but ours may leave a table's rows in a newer layout.
        let Some(index) = new_service else {
            return false;
        };
        match (
            self.descriptors[index - 1].schemas(),
            self.descriptors[index].schemas(),
            to.schemas(),
        ) {
            (Some(previous), Some(own), Some(to)) => {
                shares_extended_rows(previous.state(), own.state(), to.state())
            }
            _ => false,
        }
    }

    /// Checks that this binary can execute a log written under the `stored` versions, oldest first.
    /// Later versions' errors are reported first.
    pub fn check_log(&self, stored: &[Arc<Descriptor>]) -> Result<(), Incompatibility> {
        for descriptor in stored.iter().rev() {
            self.check(descriptor)?;
        }
        for pair in stored.windows(2) {
            self.check_change(pair[0].version(), &pair[1])?;
        }
        Ok(())
    }

    /// Returns a warning for a flaw, and for each part of the service's types whose changes
    /// [`check`](Self::check) can't detect. A node logs these at startup.
    pub fn warnings(&self) -> Vec<String> {
        let Some(schemas) = self.own().schemas() else {
            return Vec::new();
        };

        let mut warnings = Vec::from_iter(self.check_flawless().err().map(|flaw| flaw.to_string()));
        for ((role, _), schema) in schemas.all() {
            for gap in schema.gaps() {
                warnings.push(format!(
        "a part of `{gap}` in the {role} of the service cannot be examined, so a change to it \
         would go unnoticed. If it follows a type that validates its input in a tuple, give the \
         fields names"
        ));
            }
        }
        warnings
    }
}

/// Whether a row type has gained fields since `to`, and this binary uses the extended type in both
/// `own` and `previous`.
///
/// A table carried over by the migration from `previous` to `to` would then have a newer layout
/// here than on nodes that run version `to`.
fn shares_extended_rows(previous: &Schema, own: &Schema, to: &Schema) -> bool {
    let Ok(mapping) = compare(to, own, Rules::State) else {
        return false;
    };

    own.row_schemas().any(|(id, own_row)| {
        let gains_fields = |from: &Schema| {
            compare(from, &own_row, Rules::State).map(|mapping| mapping.has_new_fields())
        };
        let Some([_, logged_row]) = mapping
            .old_table(id)
            .and_then(|table| to.key_and_row_schemas(table))
        else {
            return false;
        };

        let is_extended = gains_fields(&logged_row) == Ok(true);
        is_extended
            && previous
                .row_schemas()
                .any(|(_, row)| gains_fields(&row) == Ok(false))
    })
}

fn plural(role: &'static str) -> &'static str {
    if role == "state" { "states" } else { role }
}

/// Backups must stay restorable, including those from before engine names had an architecture.
/// HovercRaft only ran on x86-64 then.
fn is_same_engine(recorded: &str, own: &str) -> bool {
    own == recorded || own.strip_suffix(" for x86_64") == Some(recorded)
}
