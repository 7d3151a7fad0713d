pub(super) mod changes;
pub(super) mod entries;
pub(super) mod report;
