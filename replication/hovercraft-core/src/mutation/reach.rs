//! Which deliberate mistakes the swarm has to find.

use super::Mutation;

impl Mutation {
    /// Whether runs of the swarm find the mutation quickly.
    ///
    /// The swarm runs all nodes with one version of the service. Some mistakes need a
    /// schedule that is very unlikely at random, or only cost time. Scenario tests cover
    /// those.
    pub const fn shows_in_swarm(self) -> bool {
        !matches!(
            self,
            Self::SnapshotWithoutVersion
                | Self::CopiesBegun
                | Self::CopiesOvertake
                | Self::WaitingReadsOvertaken
                | Self::TimersAcrossOvertaken
                | Self::TimersAcrossOfJobsLost
                | Self::CallbacksOvertaken
                | Self::ExpiryOvertaken
                | Self::PanicFreesPartitions
                | Self::PanicCancelsTimers
                | Self::UndeclaredPartitionsGiven
                | Self::AnsweredWriteSkipped
                | Self::MoveUnproved
                | Self::MulticastTrusted
                | Self::AggregatorNeedsMulticast
                | Self::AnswerAtLoggedAddress
                | Self::ProbesIgnored
                | Self::MovesNotRecorded
                | Self::VersionBeforeAllCan
                | Self::VersionOfProgram
                | Self::SessionsOfOthersUsed
                | Self::PlainHintIgnored
                | Self::ReadersWrite
                | Self::AnonymousSessionShown
                | Self::AbandonedClosed
                | Self::IdempotencyKeysShared
                | Self::RevocationIgnored
                | Self::FirstComeFirstServed
                | Self::OneClientBelieved
                | Self::AggregatorTrusted
                | Self::AnyClientOperates
                | Self::FollowersUnheard
                | Self::OldCopyAccepted
                | Self::StartUncounted
                | Self::WritersNotCompared
                | Self::UnintroducedHeard
                | Self::WelcomeBeforeDisk
                | Self::IntroducedOnce
                | Self::ToldMembersUnasked
                | Self::WelcomeInherited
                | Self::EarlyCommitUnwelcome
                | Self::AggregatedUnwelcome
                | Self::RefusedCannotRefuse
                | Self::RefusedLeftLost
                | Self::RefusalAnswered
                | Self::LocateEndless
                | Self::StrangersNotAsked
                | Self::HintsOfOld
                | Self::HintsBehindLog
                | Self::HintsNeverEnd
                | Self::RepeatedUpdatesNotPassed
                | Self::UpdatesWaitForReplier
                | Self::OwnRemovalTaken
                | Self::ReadyWithoutVote
                | Self::ReplacedNotAwaited
                | Self::AggregatorCountsLearners
                | Self::AggregatorBelowFirst
                | Self::AggCommitOfAnyTerm
                | Self::AggregatorWaitedFor
                | Self::TurnsIgnored
                | Self::OldProcessAccused
                | Self::NobodyInherits
                | Self::FollowersNotExcused
                | Self::ReadPlaceOfAnyTerm
                | Self::ReadPlaceOfAnyProcess
                | Self::ExecutedSkipped
                | Self::HashesIgnored
                | Self::RepliesNotCompared
                | Self::HashesOfAnyVersion
                | Self::MinorityConvicts
                | Self::DivergedAnswers
                | Self::DivergedLeads
                | Self::DivergedServes
                | Self::DivergedStays
                | Self::EveryNodeAcknowledges
                | Self::CopyIgnored
                | Self::ReplaysAnswered
                | Self::NoticesOmitted
                | Self::VotesInherited
                | Self::DeadLeaderBelieved
                | Self::LeaderRemovesItself
                | Self::SilenceTolerated
                | Self::KeepAliveBacksOff
                | Self::RouterBelievesOldProcess
                | Self::DeafTransfersNeverPause
                | Self::DeafTransfersUntold
                | Self::NoncesIgnored
                | Self::UpdateNumbersIgnored
                | Self::LostContactUntold
                | Self::PlainReadsRemembered
                | Self::OvertakenReadHinted
                | Self::PlainCountedByPort
                | Self::PlainReadsUncounted
                | Self::AcknowledgedIdsKept
                | Self::GatewayKeepsRefusedIds
                | Self::RouterKeepsReplacedRequests
                | Self::DeafLeaderStays
                | Self::StuckLeaderStays
                | Self::SlowLeaderStays
                | Self::ChangeWithoutQuorum
                | Self::LogTimeStops
                | Self::IdleTimeForgotten
                | Self::ClockJumpsFollowed
                | Self::RepairedClockRefused
                | Self::WitnessOfJumpIgnored
                | Self::StaleTimeCorrected
                | Self::RecoveredTailAnswered
                | Self::TimeOfDayFreezes
                | Self::TokensIgnoreClock
                | Self::TokensFollowClockBack
                | Self::EarlierLeasesForgotten
                | Self::SessionsOutliveHistory
                | Self::UpdatesNotPassed
        )
    }
}
