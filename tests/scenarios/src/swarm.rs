//! Short swarms, and the seeds of runs that once failed.

use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::service::BoxError;
use hovercraft_core::{Class, Context, QueryContext, Reply, StateMachine};
use lab::swarm::{self, registers};
use prerequisites::sample;
use simulator::checkers::Violation;
use simulator::swarm::search::coverage::STATES;
use simulator::swarm::{Case, STALL_LIMIT, StallTimer, Verdict, seed_of};
use simulator::{Registers, Simulation, World, WorldConfig};

#[test]
#[ignore = "second tier"]
fn a_short_swarm_is_clean() {
    for number in 0..40 {
        let report = swarm::run(seed_of(1, number));
        assert_eq!(
            report.verdict,
            Verdict::Clean,
            "cargo lab sim replay --seed {}",
            report.seed
        );
    }
}

#[test]
fn the_same_seed_gives_the_same_run() {
    for number in sample([0, 1, 23, 38], 1) {
        let seed = seed_of(1, number);
        let report = swarm::run(seed);
        assert_eq!(report, swarm::run(seed), "the whole report is equal");
        assert_ne!(report.trace, swarm::run(seed + 1).trace);
    }
}

#[test]
fn every_situation_has_a_counter() {
    let report = swarm::run(seed_of(1, 1));
    for (name, counter) in STATES {
        assert!(
            report.tally.contains_key(counter),
            "{name}: no core has the counter {counter}"
        );
    }
}

#[test]
fn a_logged_error_fails_the_run_immediately() {
    let case = Case::of(seed_of(1, 1));
    let report = Simulation::from(swarm::check_of(Complaining::default)).run(&case);

    let Verdict::Safety(Violation::ErrorLogged { what }) = &report.verdict else {
        panic!("{}", report.verdict)
    };
    assert!(
        what.contains("test error") && what.contains("index=2"),
        "{what}"
    );
    assert!(
        report.time < registers().run(&case).time,
        "the run did not end at the error"
    );
}

#[test]
fn a_wait_is_in_time_or_late_or_stalled() {
    // Waits with a bound of 1 s for something that takes `time`. Returns the stall and the miss.
    let wait_for = |time: Duration| {
        let config = WorldConfig {
            collect: true,
            ..WorldConfig::new(1, 1)
        };
        let mut world = World::new(config, Registers::default);
        let end = world.now() + time;
        let unfinished = |world: &World| (world.now() < end).then(|| "it goes on".to_owned());
        let result = StallTimer::start(&world, Duration::from_secs(1)).wait(&mut world, unfinished);
        let missed = world.observer().missed_bound();
        (result.err(), missed.map(|missed| missed.what.clone()))
    };
    let late = Some("after 1s, it goes on".to_owned());
    let stalled = Some("after 60s, it goes on".to_owned());

    assert_eq!(wait_for(Duration::from_secs(1)), (None, None));
    assert_eq!(wait_for(STALL_LIMIT), (None, late.clone()));
    assert_eq!(
        wait_for(STALL_LIMIT + Duration::from_nanos(1)),
        (stalled, late)
    );
}

#[test]
fn the_log_order_proves_histories_linearizable() {
    let simulation = registers().without_search();
    for number in sample(0..10, 1) {
        let without = "schemas,overload,catch-up,starts,timelines,rekeying,bugs,failed-calls,\
                       scripts,logs";
        let case = simulation
            .parse(&format!(
                "--seed {} --without {without}",
                seed_of(2, number)
            ))
            .unwrap();
        assert_eq!(simulation.run(&case).verdict, Verdict::Clean, "{case}");
    }
}

#[test]
fn every_feature_changes_some_run() {
    let simulation = registers();
    for name in simulation.features() {
        let smaller = (0..10_000).find_map(|seed| simulation.without(&Case::of(seed), name));
        let smaller = smaller.unwrap_or_else(|| panic!("no seed generates the feature {name}"));
        assert!(
            simulation.without(&smaller, name).is_none(),
            "{name}: leaving it out twice makes no difference"
        );
    }
}

/// After a skip, the applier had to install an older snapshot, but the node removed it before the
/// slow applier had opened it.
#[test]
fn a_snapshot_stays_until_a_slow_applier_has_installed_it() {
    let case = "--seed 1084722218079 --mode hovercraft --with nodes=5,pipeline=16 --without \
                bundles,catch-up,steady-state,timelines,idle,kills,logs,overload,rekeying,\
                restarts,seals,small-limits,starts,upgrades";
    assert_eq!(
        registers().run(&registers().parse(case).unwrap()).verdict,
        Verdict::Clean
    );
}

/// Each question about a silently refused read was announced as queued.
#[test]
fn a_waiting_read_that_its_node_refuses_goes_through_the_log() {
    let report = registers().run(&registers().parse("--seed 893715885050").unwrap());
    assert_eq!(report.verdict, Verdict::Clean);
}

/// Seeds that once failed, with the features that the swarm had then. Each comment gives the cause.
#[test]
fn recent_seeds_are_clean() {
    let seeds = [
        // False alarm: the operator restarted a node at a new address without `--join`.
        18_442_245_830_783_582_453,
        // A misplaced copy of a WAL batch made a reader find a replaced entry instead of a new one.
        18_442_241_717_397_148_642,
        // Space was freed, but the WAL used it up before a failed snapshot was retried.
        135_589_631_311,
        // False alarm: a late copy of an abandoned write reached the service as a query.
        606_471_778_332,
        // False alarm: a replica was repaired and diverged again before it was idle.
        884_714_737_718,
        // False alarm: an older manifest met a segment header that an earlier fault had damaged.
        18_442_249_076_829_451_352,
        // False alarm: the end of a WAL was unreadable, and a copy of earlier batches followed it.
        18_442_242_198_704_001_870,
        // An acknowledgement restored a leader's quorum, but its reads waited for the next tick.
        833_574_729_795,
        // False alarm: an idempotent retry was answered over quota, after a migration.
        482_750_979_378,
        // False alarm: segments of a quarter page filled a small disk.
        468_057_378_499,
        // False alarm: a batch lay beyond a high-water mark whose last write the disk had lost.
        908_996_541_850,
        // The operator chose the leader's state while a majority's hashes were only late.
        18_442_246_774_589_258_238,
        // A store with a damaged segment header and a misplaced marker loaded only once.
        18_442_245_293_334_300_117,
        // False alarm: a manifest from a time with durability `os` made a power loss look like a
        // loss of writes.
        18_442_243_121_292_455_021,
        // False alarm: a direct read to a deaf leader took longer than a session of 121.5 ms.
        826_029_795_612,
        // An archiver resumed after a base while the clock stood still, and estimated times that
        // were too early.
        993_813_404_404,
        // False alarm: the nodes retained only three entries, but the check used the generated
        // limit.
        18_442_244_554_849_583_332,
        // Space was reserved for a snapshot that wasn't due, so a leader was full for one tick and
        // handed over.
        18_442_241_686_526_556_050,
        // An attacker delivered a lost `cluster add` datagram after `cluster remove`.
        827_049_816_727,
        // False alarm: during the faults, a backup reached only a node that was waiting for its
        // cluster.
        828_339_447_968,
        // Two leaders without tables handed over to each other, and never to the voter that had the
        // entries.
        18_442_245_767_498_707_871,
        // When a new process's acknowledgement was ignored, its boot id wasn't stored until the
        // next tick.
        352_452_260_824,
        // False alarm: another application freed more space than the disk had, and the WAL grew
        // into it.
        572_663_855_715,
        // False alarm: a joining node died after storing its first membership, which the check
        // missed.
        18_442_245_240_880_577_514,
        // During a slow sync, each measurement counted the space that pending batches needed as
        // free again.
        18_442_248_121_587_325_668,
        // With `os` durability, a start overwrote the marker that held the only copy of a damaged
        // vote.
        1_027_178_794_060,
        // A follower that heard no leader asked for a read index, and was chosen to reply.
        18_442_243_305_978_042_314,
        // Two voters had moved, and the short terms of a third, leaving one kept postponing their
        // search.
        833_469_180_269,
        // False alarm: the latency bound on a full link ignored distance and pacing.
        678_565_911_709,
        // After a rollback, the disk reported no size, and the WAL's mapped pages exceeded its
        // space.
        18_442_257_813_329_968_465,
        // False alarm: a power loss restored a deleted file whose space another application had
        // used.
        556_601_827_523,
        // False alarm: the only node that knew of a committed removal died before the check saw it.
        18_442_241_952_661_535_352,
        // A leader just below its reserve took no snapshot for a follower that it needed for a
        // majority.
        18_442_242_628_759_008_302,
        // False alarm: a paused router forwarded a copy after the deadline, and the checker counted
        // it as new.
        18_442_242_943_104_552_990,
        // False alarm: an audit during a sync expected a hash that earlier damage had destroyed.
        18_442_244_997_634_258_703,
        // A client asked a distant node for the members again as soon as its useless answer
        // arrived.
        872_272_703_970,
        // Followers behind a queue looked silent, so the leader filled its link with bodies that
        // they already had.
        404_680_477_364,
        // A process's torn batch completed an earlier torn batch that had been dropped at startup.
        18_442_242_866_964_857_929,
        // Each report of a growing gap caused the whole gap to be resent.
        665_511_959_508,
        // A segment ended with estimated times that were too early, so a replay refused a time.
        18_442_251_698_564_476_011,
        // False alarm: back-to-back rounds for direct reads looked like an endless exchange.
        388_098_976_100,
        // A backup kept waiting for its entry on a restored node that led the same term as before.
        705_733_477_547,
        // False alarm: a deaf leader missed a read, and the check dropped its first `Fixed` copy.
        73_210_573_861,
        // A deaf leader replied from its cache, and never heard the client pull the large reply.
        771_861_958_785,
        // The members stopped retaining their logs for a follower, so every snapshot was too old
        // for it.
        18_442_243_847_600_149_356,
        // A recovered cluster ordered a pending request from a lost session, and gave its id to a
        // new one.
        480_153_066_552,
        // A client mistook the wait behind its own large request for a queue, and used a third of
        // the link.
        77_977_845_234,
        // False alarm: a duplicate FEEDBACK item made the checker count a gateway's credit from a
        // later copy.
        18_442_245_230_278_297_662,
        // Each service panic started another snapshot while the earlier ones were still being
        // written.
        578_460_175_607,
        // A new node caught up so fast that its WAL used the space needed for its first snapshot.
        1_048_004_969_690_u64,
        // A follower dropped an early repair, and waited for a timeout that such waits kept
        // inflated.
        395_920_622_154,
        // A rolled-back node without tables started to install a snapshot in the next format.
        18_442_242_228_540_639_082,
        // A follower behind a long queue on its link still sent a third of the replies.
        18_442_243_191_042_312_668,
        // Stale requests for WAL entries crowded out a new one, so nothing was read.
        473_946_404_372,
        // A paused node reported that no member had tables, without having asked any.
        18_442_245_052_233_873_597,
        // False alarm: a repair dropped an entry that a later leader had committed without this
        // node.
        579_186_870_790,
        // The WAL dropped entries that a node hadn't executed, and the `raft` crate tried to read
        // them.
        1_095_977_882_811,
        18_442_243_402_516_990_013,
        788_077_550_523,
        // A leader wanted a snapshot at an uncommitted entry, and so took none for a follower that
        // it needed.
        18_442_246_434_804_761_336,
        // A node waited for its whole reserve before receiving the snapshot that would have freed
        // its WAL.
        259_587_213_208,
        18_442_241_871_779_699_092,
        // A snapshot that a slow applier hadn't opened yet kept all newer ones from being removed.
        913_273_816_931,
        // A short queue dropped the copies for the last nodes, for 140 rounds at network speed.
        18_442_241_891_763_496_828,
        // A node couldn't read an entry from before its checkpoint, and offered no snapshot for a
        // repair.
        18_442_241_964_413_584_873,
        // False alarm: a start kept the entries before the service's first version in memory.
        384_927_467_049,
        // A client limited to four queries skipped the same nodes in every round of its search.
        705_352_948_293,
        // A backup from a halted leader missed writes that a follower had answered after the skip.
        44_079_103_669,
        // An acknowledgement that reported a gap also carried the disk size, and was rejected as
        // malformed.
        653_574_421_349,
        // False alarms: in-memory nodes had the limits of a small disk, and couldn't skip an entry.
        1_026_056_375_982,
        377_803_581_943,
        // A client mistook the unicast copies of its own large requests for a queue, and used half
        // of its link.
        1_040_287_813_045,
        // False alarm: a router knew a worker only from its predecessor's late registration.
        835_422_442_998,
        // False alarm: a removed node had stopped, so it counted no ignored message.
        500_166_193_830,
        // False alarm: a power loss with `os` durability tore a snapshot, which the node had
        // noticed.
        571_039_568_210,
        // False alarms: a vote request waited for the disk until its term had already had a leader.
        1_015_107_116_343,
        18_442_245_939_623_676_868,
        18_442_261_332_786_465_732,
        // False alarm: the simulator never ran the job that removes a damaged segment.
        18_442_244_672_476_112_753,
        // A stale store sent an acknowledgement that was already due when it was refused.
        434_577_082_467,
        // False alarm: a three-entry log had dropped the entry whose reply the dead leader owed.
        1_010_734_573_825,
        // Nodes answered copies whose clients had timed out, and so ordered nothing for 2 s.
        602_853_889_633,
        // A follower in step got entries from the leader's WAL at a rate of one read per timeout.
        193_870_509_926,
        // False alarm: a replier needed a snapshot, and had asked a dead node for it.
        18_442_242_590_492_043_160,
        // False alarm: a power loss with `os` durability kept a segment's removal, but lost the
        // compaction.
        491_757_590_556,
        // False alarm: a node under repair denied having an entry that it had just dropped as
        // stale.
        18_442_243_912_744_855_613,
        783_128_545_083,
        // False alarm: only the first operation of a sealed bundle counted as sent from behind a
        // NAT.
        18_442_242_653_345_331_990,
        // A power loss with `os` durability left batches from the next segment in the spare file.
        18_442_242_177_836_884_078,
        // A process was accepted before it had stored anything, while its disk still named its
        // predecessor.
        619_742_411_449,
        18_442_251_083_631_051_629,
        // After an outage, the pieces of a body waited out their backoffs one after another.
        740_545_695_852,
        // A full pass found work: a follower had just got in step, a queue had grown, or a query
        // was due.
        4_947_507_906,
        864_732_922_641,
        317_051_886_858,
        // The aggregator notified all nodes of every late acknowledgement.
        426_848_803_214,
        // The steady-state check started before a node with a wrong clock had announced itself to a
        // new gateway.
        1_092_001_589_787,
        // A node deleted its damaged tables to fetch the only other copy, whose node then died.
        890_606_916_409,
        // At startup, a bookmark hid the fact that damage had destroyed a hash.
        990_816_523_038,
        // A refused command postponed a WAL read until the next tick.
        18_442_249_121_532_116_780,
        // Small batches filled a disk before they added up to enough bytes for a snapshot.
        18_442_245_990_363_760_485,
        // A damaged snapshot was removed before a slow applier had opened it.
        18_442_254_659_316_758_911,
        // An audit saw a newer checkpoint, which damage had hidden from the node.
        18_442_246_722_972_682_996,
        // Diverged followers with full logs refused the requests before a halted leader's verdict.
        304_688_446_271,
        555_217_233_898,
        // A check took an intruder's read for that of the client that later got its session id.
        61_812_406_521,
        // A leader that had halted again never passed the verdicts that it had obeyed, so no call
        // could stand on its state.
        780_478_284_730,
        18_442_241_736_964_864_385,
        // Failed ordered writes held the fence back, so no request counted as the oldest, and all
        // retransmissions were deferred.
        18_442_242_661_301_657_692,
        // A fixed build compared its hash before it had the verdict on a call that it had executed.
        18_442_245_381_718_995_111,
        // An incompatible client's write looked like a read, and its refusal let a later write
        // pass.
        720_196_553_636,
    ];
    for seed in sample(seeds, 2) {
        let case = format!("--seed {seed} --without waiting");
        let report = registers().run(&registers().parse(&case).unwrap());
        assert_eq!(
            report.verdict,
            Verdict::Clean,
            "cargo lab sim replay {case}"
        );
    }
}

/// Runs in which a correct cluster may miss a bound, which must not count as a failure to recover.
#[test]
fn outlier_seeds_are_clean_apart_from_bounds() {
    let seeds = [
        // The followers first contacted the aggregator while traffic was being measured.
        573_290_708_896,
        // After several clock jumps, a router refused FEEDBACK and ran out of credits.
        831_333_411_850,
        // The first Append to a lagging follower was lost.
        18_442_247_536_596_867_271,
        // A deaf leader behind a gateway with one credit answered slowly, but steadily.
        453_074_462_244,
        // A packet protector rejected a reply that 126 events had overtaken.
        249_459_186_776,
    ];
    for seed in sample(seeds, 1) {
        let verdict = swarm::run(seed).verdict;
        assert!(
            matches!(verdict, Verdict::Clean | Verdict::MissedBound(_)),
            "cargo lab sim replay --seed {seed}: {verdict}"
        );
    }
}

/// Seeds that failed when the swarm had fewer features. Each comment gives the cause, and bugs that
/// could be reduced to a schedule also have their own test.
#[test]
#[ignore = "run by `.ci/run` beside the other tests"]
fn kept_seeds_are_clean() {
    // These runs predate the following features, which would change their schedules.
    let later = "small-windows,few-rids,slow-steps,outages,tails,power-losses,vote-rot,\
                 impatience,late-requests,ambushes,late-clocks,late-restores,bugs,ordered,\
                 waiting,few-keys";
    let older = KEPT
        .iter()
        .map(|seed| format!("--seed {seed} --without bundles,{later}"));
    let newer = KEPT_WITH_BUNDLES
        .iter()
        .map(|seed| format!("--seed {seed} --without {later}"));
    let newest = KEPT_WITH_ALL.iter().map(|seed| format!("--seed {seed}"));

    for case in older.chain(newer).chain(newest) {
        let report = registers().run(&registers().parse(&case).unwrap());
        assert_eq!(
            report.verdict,
            Verdict::Clean,
            "cargo lab sim replay {case}"
        );
    }
}

const KEPT_WITH_ALL: &[u64] = &[
    // The checker blamed a diverged leader that handed over and repaired itself in the same tick.
    935498685584,
    // An alarm was set aside for one that had panicked, and that a write had then moved.
    672511034197,
    // A leader with an unlisted build demanded a new snapshot, which no member could take.
    18442244655819489248,
    // A leader had compacted a verdict, and told a member that had missed it that the call stands.
    756893083016,
    // The checker took a late Installed, which the leader had rejected, for a sign of life.
    268447960685,
];

const KEPT_WITH_BUNDLES: &[u64] = &[
    // Every node classified a bundle's operations, and only the new build recognized a read among
    // them.
    18442242499471217595,
    // A check expected a backup to include the first part of a bundle on which the service had
    // panicked.
    18442241943621275977,
    // A check expected a 25 ms session to survive direct reads to three dead nodes in turn.
    875041335023,
    // A check counted a witness's next incarnation as a witness, although its disk is empty.
    766205884277,
    398488350659,
    18442242901801721075,
    // The steady-state check started before the last write's lost messages had arrived, and counted
    // their repair.
    18442244645559382752,
];

const KEPT: &[u64] = &[
    // A node answered a skipped request from behind a NAT, and a check hadn't given its copy the
    // port.
    18442251034987038639,
    // A release left out a node, and a check waited for that node's next incarnation.
    132687130523,
    // The steady-state check's budget didn't allow for new state hashes, ForwardIds, or a client's
    // probe.
    18442242661490377430,
    // Clients with direct reads starved at the busy leader while other clients used the followers.
    679914930718,
    // A check assumed that a client was alone, although its requests waited behind others'
    // keep-alives.
    463240987466,
    // A node that had joined kept the addresses from the leader's report instead of those in a
    // snapshot.
    876172637170,
    // A check counted a router's pending requests, which a busy worker kept refusing, as one
    // exchange.
    153438857169,
    // Only the leader had a large body, and a follower searched all other nodes for each of its
    // pieces.
    18442247578526792744,
    // A leader kept the copy of a session request from behind a NAT, and never ordered it.
    424349876271,
    // A check limited the entries before the service's first version, which must stay in memory.
    153916691401,
    // A check read a deposed leader's settings, because the command had crashed the real one.
    836260823570,
    // A check mistook the source of a replayed message for its author's address.
    512132901435,
    545550709108,
    // A check waited for a timer that the service had cancelled.
    18442248292778773358,
    635007523603,
    // A follower fetched an earlier large request while the steady-state check was measuring
    // traffic.
    688658230936,
    // A witness restarted with an old commit index, forgot a newer member, and accepted its stale
    // store.
    217903098191,
    // A short queue lost the copies for the last nodes in every round of a large request, forever.
    18442241840594081407,
    // A check rejected a reply to the address in a valid token, which an attacker can pass on to a
    // client.
    18442244137248207899,
    // A worker behind a router executed two copies of a request, and the client mixed the two
    // replies.
    342571446768,
    // A new client's write was queued as a direct read by the old version, and failed under the new
    // one.
    33516522129,
    // An operator mixed the packets of two status reports.
    8196980753821780235,
    // A client's retransmissions replaced a large request before a follower could tell a deaf
    // leader about it.
    649375366689,
    // A deaf leader answered each copy of a request itself, and never heard the client pull the
    // reply.
    18442244629227200497,
    // A follower lagged by as long as clients wait, and dropped each body just before it was
    // needed.
    674646699929,
    // A client with a list of nodes sent every request twice after an overload.
    7002765,
    // Each late reply from a distant replier counted as the loss of a large request.
    530975436,
    // A voter had moved before it knew its cluster id, and so trusted none of the new members.
    591882783917,
    // While its window grew, a distant client sent old operations, abandoned them, and slowed down.
    852632808480,
    640500862951,
    // A client mistook a distant replier for a queue, long after the last real one.
    98134040459,
    // A client replaced its session although its keep-alives had taken effect.
    1003819,
    // Followers timed out on bodies, and then fetched only one per round trip.
    5003059,
    // A snapshot that was waiting for a slow service counted as all the entries that it covers.
    520801177198,
    // The reply to a first copy was attributed to the latest one, so all pending operations were
    // retransmitted.
    572034493130,
    // The replica with workers got a pull before it had sent the reply.
    1051094737852,
    // Retransmissions of large requests kept a link full, and keep-alives were lost in its queue.
    150408825771,
    18442244468547711493,
    // A single client with large requests stayed slow for seconds after an overload.
    614451720907,
    // A leader with a queue in its socket fetched requests known from ForwardIds, and concluded
    // that it was deaf.
    870301732297,
    // Large requests expired in the leader's queue, behind small ones that had overtaken them.
    259356065842,
    // A client dropped its session while its keep-alives were queued on a full link.
    863637619118,
    // Retransmissions of pending operations filled the leader's socket, and keep-alives expired
    // behind them.
    18442244396386711514,
    // With a deaf leader, no follower answered a large request again.
    889577611888,
    // The operator waited to roll a node back, which a group with a dead member can't afford, and
    // so never replaced that member.
    636942137856,
    // Two entries opened a session for one client behind a NAT. The first removed the second's
    // ClientHello from the unordered set.
    18442245983965799278,
    // The leader removed such a copy from its set, but left it in its queue.
    18442261181768973794,
    // Nodes that got the new build after the faults didn't query the name server.
    18442244228555846998,
    // Late votes for a leader elected a second process with its identity in the same term.
    18442243751765312595,
    // A late copy of an Append triggered a fetch for a body that had already left the log, so a new
    // leader ordered that request again.
    11087354963147021438,
    // A leader whose term wasn't on disk yet kept expired requests in its queue.
    8157678674570731661,
    6238072747940578789,
    10451216379200822465,
    13802505617680978881,
    // A follower that was behind the start of the leader's log was thought able to catch up from
    // it.
    16028540878717345921,
    // Some operations were never answered.
    6084615746693132202,
    // Bodies that arrived inside an Append stayed in the unordered set.
    4410558688192404036,
    // A follower asked forever for a body that no node had.
    37298458219269883,
    // A corrupted first unacknowledged seq fenced operations that their client was still waiting
    // for.
    13396751468150002767,
    4125174528762773866,
    // Followers whose window was full of uncommitted entries refused the Appends that carried the
    // commit index.
    12307397265540006527,
    // A late pre-vote was counted in a later round.
    2769642170016244320,
    // A learner waited for a snapshot from a node whose disk hung, although other nodes had one.
    2879582776707249853,
    // An idle node kept dropping a large direct read, because reads that had already executed still
    // counted.
    18442246088389002767,
    // The impostor claimed an incarnation that had since become valid.
    18442243528641336913,
    // Keep-alives that a deaf leader didn't answer held a gateway's only credit.
    874926221200,
    387674790145,
    // ForwardIds from a follower that needed a snapshot advanced the leader's log past every
    // snapshot.
    713782715988,
    // Every snapshot was too old by the time the follower asked for it again.
    533216048786,
    // An entry whose reply the leader had inherited left the log before the leader answered.
    389267515629,
    // Small bodies inside an Append stayed in the unordered set while its first entry was missing a
    // large one.
    171676150287,
    // A deaf leader ignored ForwardIds for an unanswered request that only its own log still had.
    20593402625,
    // The swarm waited for the uncommitted move of a node that was permanently cut off from the
    // leader.
    18442242589703097758,
    // A leader with a slow disk never handed over.
    735101292931,
    // The swarm didn't wait for a leader without a quorum to step down.
    18442245892457014038,
    // The steady-state check expected a reply from a replier that needed a snapshot.
    361764953863,
    // The operator assumed that a node it had just replaced was dead.
    279528992417,
];

/// Registers that log an error from index 20 on.
#[derive(Default)]
struct Complaining(Registers);

impl StateMachine for Complaining {
    fn classify(request: &[u8]) -> Class {
        Registers::classify(request)
    }

    fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, reply: &mut Reply) {
        if context.index() >= 20 {
            tracing::error!(index = context.index(), "test error");
        }
        self.0.apply(request, context, reply);
    }

    fn query(&self, request: &Bytes, context: &QueryContext, reply: &mut Reply) {
        self.0.query(request, context, reply);
    }

    fn snapshot(&self) -> Vec<u8> {
        self.0.snapshot()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.0.restore(snapshot)
    }
}
