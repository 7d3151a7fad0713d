//! Tests which calls of [`Service::upgraded`] a switch causes, and what they may do.

use std::time::Duration;

use r2p2::Instant;
use serde::{Deserialize, Serialize};

use crate::service::table::Table;
use crate::service::{
    Class, ClientId, Context, Descriptor, Effects, IntoStateMachine, Machine, Migration, Parallel,
    ParallelService, QueryContext, Service, Typed,
};

const DUE: Instant = Instant::from_nanos(500);

/// Declares a version whose `upgraded` records its call, sets a timer and sends an event.
macro_rules! version {
    ($name:ident $version:literal { $($fields:tt)* } $event:ty, $($more:item)*) => {
        #[derive(Default, Serialize, Deserialize)]
        struct $name {
            /// The service's version, `from` and the context's version of each call.
            calls: Vec<[u32; 3]>,
            $($fields)*
        }

        impl Service for $name {
            type Request = ();
            type Reply = ();
            type Event = $event;

            const VERSION: u32 = $version;

            fn classify((): &()) -> Class {
                Class::Write
            }

            fn apply(&mut self, (): (), _: &mut Context<'_, $event>) {}

            fn query(&self, (): (), _: &QueryContext) {}

            fn upgraded(&mut self, from: u32, context: &mut Context<'_, $event>) {
                self.calls.push([$version, from, context.version()]);
                context.set_timer(7, DUE).unwrap();
                context.send(ClientId($version), &<$event>::default());
            }

            $($more)*
        }

        impl ParallelService for $name {
            const PARTITIONS: usize = 2;

            fn cost((): &()) -> Duration {
                Duration::ZERO
            }
        }
    };
}

version!(V1 1 {} u8,);
version!(V2 2 { #[serde(default)] added: u32 } u8,);
version!(V3 3 { #[serde(default)] added: u32 } u8,);
version!(Migrated 3 {} u8,
    fn migration() -> Option<Migration<Self>> {
        Some(Migration::new(V2::default, |old| Self { calls: old.calls }))
    }
);
version!(OtherEvents 3 {} String,
    fn migration() -> Option<Migration<Self>> {
        Some(Migration::new(V2::default, |old| Self { calls: old.calls }))
    }
);

fn descriptor<S: Service + Default>() -> Descriptor {
    let machine: Box<dyn Machine> = S::default().into_state_machine().into();
    Descriptor::clone(machine.versions("test").unwrap().own())
}

/// Runs the build `S` through the versions, the first of which founds the cluster.
fn switched<S: Service + Default>(versions: &[Descriptor]) -> (Box<dyn Machine>, Effects) {
    let mut machine: Box<dyn Machine> = S::default().into_state_machine().into();
    let mut effects = Effects::default();
    machine.set_active_version(&versions[0]);
    for to in &versions[1..] {
        let at = QueryContext::at(1).with_version(to.version());
        let context = &mut Context::new(at, &mut effects);
        machine.upgrade(to, context).unwrap();
    }
    (machine, effects)
}

fn state<S: Service>(machine: &dyn Machine) -> &S {
    machine.downcast::<Typed<S>>().current().unwrap()
}

fn receivers(effects: &Effects) -> Vec<u64> {
    effects.messages.iter().map(|(to, _)| to.0).collect()
}

#[test]
fn each_switch_is_one_call_that_sees_both_versions() {
    let calls = |versions: &[Descriptor]| {
        let (machine, _) = switched::<V3>(versions);
        state::<V3>(&*machine).calls.clone()
    };
    let v1 = descriptor::<V1>;
    let v2 = descriptor::<V2>;
    let v3 = descriptor::<V3>;

    assert!(calls(&[v3()]).is_empty());
    assert_eq!(calls(&[v1(), v2(), v3()]), [[3, 1, 2], [3, 2, 3]]);
    assert_eq!(calls(&[v1(), v3()]), [[3, 1, 3]]);
}

#[test]
fn the_service_before_a_migration_is_called_only_if_its_own_version_changes() {
    let calls = |versions: &[Descriptor]| {
        let (machine, _) = switched::<Migrated>(versions);
        state::<Migrated>(&*machine).calls.clone()
    };
    let v1 = descriptor::<V1>;
    let v2 = descriptor::<V2>;
    let v3 = descriptor::<Migrated>;

    assert_eq!(calls(&[v2(), v3()]), [[3, 2, 3]]);
    assert_eq!(calls(&[v1(), v2(), v3()]), [[2, 1, 2], [3, 2, 3]]);
    assert_eq!(calls(&[v1(), v3()]), [[2, 1, 2], [3, 2, 3]]);
}

#[test]
fn a_migration_drops_the_events_of_the_previous_service_if_their_type_changes() {
    let (_, kept) = switched::<Migrated>(&[descriptor::<V1>(), descriptor::<Migrated>()]);
    assert_eq!(receivers(&kept), [2, 3]);

    let (_, dropped) = switched::<OtherEvents>(&[descriptor::<V1>(), descriptor::<OtherEvents>()]);
    assert_eq!(receivers(&dropped), [3]);
}

#[test]
fn a_later_build_drops_the_same_events_as_the_build_that_added_the_migration() {
    version!(NoEvents 3 {} (),
        fn migration() -> Option<Migration<Self>> {
            Some(Migration::new(V2::default, |old| Self { calls: old.calls }))
        }
    );
    version!(EventsAgain 4 {} u8,
        fn migration() -> Option<Migration<Self>> {
            Some(Migration::new(V2::default, |old| Self { calls: old.calls }))
        }
    );

    let versions = [descriptor::<V1>(), descriptor::<NoEvents>()];
    assert_eq!(receivers(&switched::<NoEvents>(&versions).1), [3]);
    assert_eq!(receivers(&switched::<EventsAgain>(&versions).1), [4]);
}

#[test]
fn each_partition_is_called_and_has_its_own_timers() {
    let versions = [descriptor::<Parallel<V1>>(), descriptor::<Parallel<V2>>()];
    let (machine, effects) = switched::<Parallel<V2>>(&versions);

    for partition in state::<Parallel<V2>>(&*machine).iter() {
        assert_eq!(partition.calls, [[2, 1, 2]]);
    }
    // The applier sees one wake-up for each partition.
    assert_eq!(Vec::from_iter(effects.timers.iter()), [(DUE, 0), (DUE, 1)]);
    assert_eq!(receivers(&effects), [2, 2]);
}

#[test]
fn a_later_build_fills_a_new_table_like_the_build_that_added_it() {
    #[derive(Default, Serialize, Deserialize)]
    struct Empty {
        count: u32,
    }

    impl Service for Empty {
        unit_requests!();
    }

    macro_rules! filled {
        ($name:ident $version:literal $row:ident { $($fields:tt)* }) => {
            #[derive(Default, Serialize, Deserialize)]
            struct $row { $($fields)* }

            #[derive(Default, Serialize, Deserialize)]
            struct $name {
                count: u32,
                #[serde(default)]
                rows: Table<u8, $row>,
            }

            impl Service for $name {
                unit_requests!();

                const VERSION: u32 = $version;

                fn upgraded(&mut self, _: u32, _: &mut Context<'_>) {
                    self.rows.put(&1, &$row::default());
                }
            }
        };
    }
    filled!(Own 2 Narrow { first: u8 });
    filled!(Later 3 Wide { first: u8, #[serde(default)] second: u8 });

    let versions = [descriptor::<Empty>(), descriptor::<Own>()];
    let (own, _) = switched::<Own>(&versions);
    let (later, _) = switched::<Later>(&versions);
    assert_eq!(state::<Own>(&*own).rows.len(), 1);
    assert_eq!(own.tables(true), later.tables(true));
}
