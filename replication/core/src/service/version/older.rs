use std::sync::Arc;

use super::{Descriptor, Schemas};
use crate::service::codec::{Trailer, trailer_of};
use crate::service::schema::{Mapping, Rules, compare, uses_only_old_variants};
use crate::service::{Service, decode_request, table};

/// The differences between this binary's schemas and those of an older, compatible version.
#[derive(Debug, Default)]
pub(in crate::service) struct OlderVersion {
    pub(in crate::service) number: u32,
    requests: Mapping,
    has_marked_requests: bool,
    pub(in crate::service) state: Mapping,
    pub(in crate::service) tables: Arc<table::ActiveLayouts>,
}

pub(in crate::service) const COMPATIBILITY_CHECKED: &str =
    "the caller checked that this build is compatible with the version";

impl OlderVersion {
    pub(in crate::service) fn of<S: Service>(version: &Descriptor) -> Self {
        let Some(old) = version.schemas() else {
            return Self {
                number: version.version(),
                ..Self::default()
            };
        };

        let traced = Schemas::traced::<S>().expect(COMPATIBILITY_CHECKED);
        let (new, tables) = (traced.schemas, traced.tables);
        let requests =
            compare(old.request(), new.request(), Rules::Message).expect(COMPATIBILITY_CHECKED);
        let state = compare(old.state(), new.state(), Rules::State).expect(COMPATIBILITY_CHECKED);

        let layouts = table::ActiveLayouts::new([old.state(), new.state()], &state, &tables);
        Self {
            number: version.version(),
            tables: Arc::new(layouts),
            requests,
            has_marked_requests: new.request().newest_mark().is_some(),
            state,
        }
    }

    pub(in crate::service) fn knows_request<S: Service>(&self, request: &[u8]) -> bool {
        if self.requests.added().is_none() {
            return true;
        }

        // Decode first, because `uses_only_old_variants` doesn't limit nesting.
        let is_known = decode_request::<S::Request>(request).is_some()
            && self.trailer_of::<S>(request).is_some_and(|trailer| {
                !guard!("request-with-newer-field", trailer.newest() > self.number)
                    && uses_only_old_variants::<S::Request>(request, trailer, &self.requests)
            });
        is_known || mutated!(UnknownRequestExecuted)
    }

    fn trailer_of<'a, S: Service>(&self, request: &'a [u8]) -> Option<Trailer<'a>> {
        // Without marks, a request is read like a stored value, which is faster.
        if !self.has_marked_requests {
            return Some(Trailer::STORED);
        }
        trailer_of::<S::Request>(request)
    }
}
