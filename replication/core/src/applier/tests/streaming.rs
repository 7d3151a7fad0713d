//! Snapshots of a service that writes and reads its state in pieces.

use std::io::{self, Read, Write};

use r2p2::Digest;

use super::*;
use crate::service::{BoxError, SnapshotView};
use crate::session::SnapshotError;

#[test]
fn a_frozen_state_does_not_change_and_any_reader_can_restore_it() {
    let len = 200_000_u32;
    let request = |body: Vec<u8>| {
        let request = RequestHead {
            client: Address::v4(Ipv4Addr::LOCALHOST, 9),
            rid: 1,
            session: None,
            identity: Digest(1),
            body_len: u32::try_from(body.len()).unwrap(),
            ..RequestHead::NONE
        };
        let entry = Entry {
            kind: EntryKind::Request,
            read_only: false,
            mark: Default::default(),
            replier: NodeId(9),
            request,
            time: Instant::ZERO,
        };
        (entry, Bytes::from(body))
    };
    let mut applier = Applier::new(Piecewise::default(), ApplierConfig::new(NodeId(1)));
    let apply = |applier: &mut Applier, body: Vec<u8>| {
        let (entry, body) = request(body);
        let index = applier.applied() + 1;
        let work = Work::Apply(Committed {
            index,
            entry,
            body,
            received: Instant::ZERO,
            replayed: false,
            part: Part::WHOLE,
        });
        applier.handle(work, &mut |_, _| ()).unwrap();
    };

    let state: Vec<u8> = (0..len).map(|at| (at / 7) as u8).collect();
    apply(&mut applier, state.clone());
    let frozen = applier.freeze();
    apply(&mut applier, vec![1]);
    let mut bytes = Vec::new();
    assert_eq!(frozen.applied(), 1);
    Box::new(frozen).write(&mut bytes).unwrap();

    let restore = |bytes, fails, reads| {
        let mut restored = Applier::new(
            Piecewise {
                reads,
                ..Piecewise::default()
            },
            ApplierConfig::new(NodeId(1)),
        );
        let result = restored.restore(&mut Slow { bytes, fails });
        (result, restored)
    };
    let (result, restored) = restore(&bytes, false, 1000);
    assert_eq!((result, restored.applied()), (Ok(()), 1));
    assert_eq!(restored.service().downcast::<Piecewise>().state, state);

    // The reader's error is reported, whatever the service returns.
    assert_eq!(
        restore(&bytes[..bytes.len() - 5], false, 1000).0,
        Err(SnapshotError::Truncated.into())
    );
    let read_error = RestoreError::Read("the disk has failed".into());
    assert_eq!(
        restore(&bytes[..100_000], true, 1000).0,
        Err(read_error.clone())
    );
    assert_eq!(restore(&bytes[..9], true, 1000).0, Err(read_error));
    assert_eq!(
        restore(&bytes, false, 10).0,
        Err(RestoreError::Service("it did not read all bytes".into()))
    );
    let longer = [&bytes[..], &[0]].concat();
    assert!(matches!(
        restore(&longer, false, 1000).0,
        Err(RestoreError::Snapshot(SnapshotError::Damaged(_)))
    ));
}

/// Streams its state in pieces, reading at most `reads` of them.
#[derive(Default)]
struct Piecewise {
    state: Vec<u8>,
    reads: usize,
}

impl StateMachine for Piecewise {
    fn classify(_: &[u8]) -> Class {
        Class::Write
    }

    fn apply(&mut self, request: &Bytes, _: &mut Context<'_>, _: &mut Reply) {
        self.state.extend_from_slice(request);
    }

    fn query(&self, _: &Bytes, _: &QueryContext, _: &mut Reply) {}

    fn snapshot(&self) -> Vec<u8> {
        panic!("this service has a view")
    }

    fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
        panic!("this service reads from a reader")
    }

    fn view(&self) -> Box<dyn SnapshotView> {
        Box::new(Pieces(self.state.clone()))
    }

    fn restore_from(&mut self, from: &mut dyn Read) -> Result<(), BoxError> {
        self.state.clear();
        let mut piece = [0; 999];
        for _ in 0..self.reads {
            // Treat errors as EOF.
            let len = from.read(&mut piece).unwrap_or(0);
            self.state.extend_from_slice(&piece[..len]);
        }
        Ok(())
    }
}

struct Pieces(Vec<u8>);

impl SnapshotView for Pieces {
    fn write(self: Box<Self>, to: &mut dyn Write) -> io::Result<()> {
        for piece in self.0.chunks(333) {
            to.write_all(piece)?;
            to.flush()?;
        }
        Ok(())
    }
}

/// Yields a few bytes at a time, then an error or EOF.
struct Slow<'a> {
    bytes: &'a [u8],
    fails: bool,
}

impl Read for Slow<'_> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        if self.bytes.is_empty() && self.fails {
            return Err(io::Error::other("the disk has failed"));
        }
        let len = to.len().min(777);
        self.bytes.read(&mut to[..len])
    }
}
