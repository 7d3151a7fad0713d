use std::collections::BTreeMap;
use std::net::SocketAddrV4;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::sync::mpsc::{self, SyncSender};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use std::{fs, io, thread};

use r2p2::Instant;
use r2p2_udp::Clock;

use crate::error::{AttachError, check_capabilities};
use crate::monitor::Monitor;
use crate::next_hops::{Lookup, NextHop, NextHops, Route};
use crate::program::Program;
use crate::steering::redirects;
use crate::sys::xsk::{ISOLATED_RINGS, Queue, Receiver, Transmitter, UMEM_SIZE};
use crate::sys::{self, bpf};

/// Any further receive queues deliver to the sockets.
const QUEUES_MAX: u32 = 16;
/// How many sockets can have rings at once.
const SLOTS_MAX: u32 = 256;
/// Routes beyond this are dropped and requested again a second later.
const PENDING_ROUTES_MAX: usize = 1024;
const QUERY_INTERVAL: Duration = Duration::from_micros(500);
const REFRESH_INTERVAL: Duration = Duration::from_millis(100);
/// The kernel doesn't announce new receive queues, so we poll.
const QUEUE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long to retry while the kernel cleans up after a killed process.
const BUSY_TIMEOUT: Duration = Duration::from_secs(3);
const BUSY_RETRY_INTERVAL: Duration = Duration::from_millis(2);

/// Keyed by network namespace and interface name. Devices are never dropped, because we may no
/// longer have the capabilities to reattach.
static DEVICES: Mutex<BTreeMap<(u64, String), Arc<Device>>> = Mutex::new(BTreeMap::new());

/// An attached interface, shared by all datapaths on it.
#[derive(Debug)]
pub(crate) struct Device {
    name: String,
    clock: Clock,
    _link: OwnedFd,
    program: Program,
    queues: Vec<Arc<Queue>>,
    unused_queues: u32,
    /// The only lock on the hot path. Never held during a netlink call.
    output: Mutex<Output>,
    control: Mutex<Control>,
    pending_routes: OnceLock<SyncSender<Route>>,
}

#[derive(Debug)]
pub(crate) struct Output {
    transmitter: Transmitter,
    next_hops: NextHops,
}

impl Output {
    pub(crate) fn transmitter(&mut self) -> &mut Transmitter {
        &mut self.transmitter
    }
}

#[derive(Debug)]
struct Control {
    monitor: Monitor,
    slots_created: u32,
    free_slots: Vec<Slot>,
    /// Socket addresses by slot.
    sockets: BTreeMap<u32, SocketAddrV4>,
    /// Mirrors the program's map.
    redirects: BTreeMap<SocketAddrV4, u32>,
}

/// A socket's rings, one per receive queue.
#[derive(Debug, Default)]
struct Slot {
    number: u32,
    rings: Vec<Receiver>,
}

impl Slot {
    fn discard_frames(&mut self) {
        for ring in &mut self.rings {
            ring.receive(usize::MAX, |_| {});
        }
    }

    fn dropped(&self) -> u64 {
        self.rings.iter().map(Receiver::dropped).sum()
    }
}

impl Device {
    pub(crate) fn shared(name: &str) -> Result<Arc<Self>, AttachError> {
        let namespace =
            fs::metadata("/proc/thread-self/ns/net").map_or(0, |namespace| namespace.ino());
        let key = (namespace, name.to_owned());

        let mut devices = lock(&DEVICES);
        if let Some(device) = devices.get(&key) {
            return Ok(Arc::clone(device));
        }
        let device = Arc::new(Self::attach(name)?);
        devices.insert(key, Arc::clone(&device));
        Ok(device)
    }

    /// Opens the interface's receive queues, and attaches the XDP program to it.
    pub(crate) fn attach(name: &str) -> Result<Self, AttachError> {
        let monitor = Monitor::open(name)?;
        check_capabilities()?;
        let clock = Clock::new();

        // Assume one queue if the driver doesn't say.
        let total_queues = sys::receive_queues(name).unwrap_or(1).max(1);
        let queue_count = total_queues.min(QUEUES_MAX);
        let mut queues = Vec::new();
        let mut transmitters = Vec::new();
        for number in 0..queue_count {
            let (queue, transmitter) = open_queue(clock, monitor.index(), number, queue_count)?;
            queues.push(queue);
            transmitters.push(transmitter);
        }

        let program = Program::load(queue_count, SLOTS_MAX)
            .map_err(AttachError::system("load an XDP program"))?;
        let link = retry_on_errno(clock, libc::EBUSY, || {
            bpf::attach_xdp_program(program.as_fd(), monitor.index())
        })
        .map_err(|error| match error.raw_os_error() {
            Some(libc::EBUSY | libc::EEXIST) => AttachError::Busy,
            Some(libc::EOPNOTSUPP) => AttachError::NoNativeXdp,
            Some(libc::EPERM | libc::EACCES) => AttachError::system("attach an XDP program")(error),
            _ => AttachError::Driver(error),
        })?;

        let device = Self {
            name: name.to_owned(),
            clock,
            _link: link,
            program,
            queues,
            unused_queues: total_queues - queue_count,
            // Transmit on a single queue to preserve order.
            output: Mutex::new(Output {
                transmitter: transmitters.swap_remove(0),
                next_hops: NextHops::new(),
            }),
            control: Mutex::new(Control {
                monitor,
                slots_created: 0,
                free_slots: Vec::new(),
                sockets: BTreeMap::new(),
                redirects: BTreeMap::new(),
            }),
            pending_routes: OnceLock::new(),
        };
        device
            .reserve_slots()
            .map_err(AttachError::system("open an AF_XDP socket"))?;
        tracing::info!(
            interface = name,
            queues = queue_count,
            "attached the XDP program"
        );
        Ok(device)
    }

    /// Creates rings for a node's sockets while we still have the capabilities.
    fn reserve_slots(&self) -> io::Result<()> {
        let mut control = lock(&self.control);
        for _ in 0..ISOLATED_RINGS {
            let slot = self.create_slot(&mut control)?;
            control.free_slots.push(slot);
        }
        Ok(())
    }

    fn create_slot(&self, control: &mut Control) -> io::Result<Slot> {
        let number = control.slots_created;
        if number == SLOTS_MAX {
            return Err(io::Error::other(format!(
                "{SLOTS_MAX} sockets already have rings"
            )));
        }

        let rings = self
            .queues
            .iter()
            .map(Receiver::new)
            .collect::<io::Result<Vec<_>>>()?;
        for (queue, ring) in (0..).zip(&rings) {
            self.program.set_ring(number, queue, ring.as_fd())?;
        }
        control.slots_created += 1;
        Ok(Slot { number, rings })
    }

    pub(crate) fn advice(&self) -> Option<String> {
        if self.unused_queues == 0 {
            return None;
        }
        Some(format!(
            "only {QUEUES_MAX} receive queues of {name} bypass the kernel, and {unused} do not; \
             use fewer queues: sudo ethtool -L {name} combined {QUEUES_MAX}",
            name = self.name,
            unused = self.unused_queues
        ))
    }

    #[cfg(test)]
    pub(crate) fn program(&self) -> &Program {
        &self.program
    }
}

/// Opens and binds receive queue `number`.
///
/// `queue_count` is only used in the error message.
fn open_queue(
    clock: Clock,
    interface: u32,
    number: u32,
    queue_count: u32,
) -> Result<(Arc<Queue>, Transmitter), AttachError> {
    // A killed process's memory counts against the limit until the kernel frees its queues.
    let (queue, transmitter) =
        retry_on_errno(clock, libc::ENOBUFS, || Queue::new(interface, number)).map_err(
            |error| match error.raw_os_error() {
                Some(libc::ENOBUFS) => AttachError::LockedMemory {
                    mebibytes: (queue_count as usize * UMEM_SIZE).div_ceil(1 << 20),
                },
                _ => AttachError::system("open an AF_XDP socket")(error),
            },
        )?;

    retry_on_errno(clock, libc::EBUSY, || queue.bind()).map_err(|error| {
        match error.raw_os_error() {
            Some(libc::EBUSY) => AttachError::Busy,
            _ => AttachError::system("bind an AF_XDP socket")(error),
        }
    })?;
    Ok((queue, transmitter))
}

/// Retries on errno `code` until `clock` reaches [`BUSY_TIMEOUT`].
#[expect(
    clippy::disallowed_methods,
    reason = "the kernel does not announce that it has freed a queue"
)]
fn retry_on_errno<T>(
    clock: Clock,
    code: i32,
    mut attempt: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    loop {
        match attempt() {
            Err(error)
                if error.raw_os_error() == Some(code)
                    && clock.now() < Instant::ZERO + BUSY_TIMEOUT =>
            {
                thread::sleep(BUSY_RETRY_INTERVAL);
            }
            result => return result,
        }
    }
}

impl Device {
    /// Allocates rings and redirects datagrams for `address` to them.
    pub(crate) fn claim(self: &Arc<Self>, address: SocketAddrV4) -> io::Result<Rings> {
        let mut control = lock(&self.control);
        let mut slot = match control.free_slots.pop() {
            Some(slot) => slot,
            None => self.create_slot(&mut control)?,
        };
        slot.discard_frames();
        let dropped_before = slot.dropped();

        control.sockets.insert(slot.number, address);
        self.refresh(&mut control);
        Ok(Rings {
            device: Arc::clone(self),
            slot,
            dropped_before,
        })
    }

    fn release(&self, mut slot: Slot) {
        let mut control = lock(&self.control);
        control.sockets.remove(&slot.number);
        self.update_redirects(&mut control);

        slot.discard_frames();
        control.free_slots.push(slot);
    }

    fn refresh(&self, control: &mut Control) {
        if control.monitor.refresh() {
            self.output().next_hops.clear();
        }
        self.update_redirects(control);
    }

    /// Updates the program's map to match the sockets and local addresses.
    ///
    /// Failures are retried on the next refresh.
    fn update_redirects(&self, control: &mut Control) {
        let wanted = redirects(&control.sockets, control.monitor.addresses());
        // Keep tracking a redirect that couldn't be removed.
        control.redirects.retain(|address, _| {
            wanted.contains_key(address) || self.program.remove_redirect(*address).is_err()
        });

        for (address, slot) in wanted {
            if control.redirects.get(&address) != Some(&slot)
                && self.program.redirect(address, slot).is_ok()
            {
                control.redirects.insert(address, slot);
            }
        }
    }
}

impl Device {
    pub(crate) fn clock(&self) -> Clock {
        self.clock
    }

    pub(crate) fn output(&self) -> MutexGuard<'_, Output> {
        lock(&self.output)
    }

    /// Returns `None` if the caller should use the socket.
    #[inline]
    pub(crate) fn next_hop(
        &self,
        output: &mut Output,
        now: Instant,
        route: Route,
    ) -> Option<NextHop> {
        match output.next_hops.lookup(now, route) {
            Lookup::Ring(next_hop) => Some(next_hop),
            Lookup::Socket => None,
            Lookup::Resolve => {
                _ = self.pending_routes.get()?.try_send(route);
                None
            }
        }
    }

    /// Starts the monitor thread, unless it's running.
    ///
    /// The thread isn't started while attaching, because it would inherit our capabilities.
    pub(crate) fn start_monitor(self: &Arc<Self>) -> io::Result<()> {
        let _guard = lock(&self.control);
        if self.pending_routes.get().is_some() {
            return Ok(());
        }

        let (sender, receiver) = mpsc::sync_channel(PENDING_ROUTES_MAX);
        let device = Arc::clone(self);
        thread::Builder::new()
            .name("xdp-monitor".to_owned())
            .spawn(move || device.run_monitor(&receiver))?;
        self.pending_routes.get_or_init(|| sender);
        Ok(())
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "the pause limits the rate of queries"
    )]
    fn run_monitor(&self, pending_routes: &mpsc::Receiver<Route>) -> ! {
        let mut refresh_at = self.clock.now() + REFRESH_INTERVAL;
        let mut queue_check_at = refresh_at + QUEUE_CHECK_INTERVAL;
        loop {
            if let Ok(route) = pending_routes.recv_timeout(refresh_at.since(self.clock.now())) {
                self.resolve(route);
                thread::sleep(QUERY_INTERVAL);
            }

            let now = self.clock.now();
            if now < refresh_at {
                continue;
            }
            refresh_at = now + REFRESH_INTERVAL;
            self.refresh(&mut lock(&self.control));
            if now >= queue_check_at {
                queue_check_at = if self.report_new_queues() {
                    Instant::FAR_FUTURE
                } else {
                    now + QUEUE_CHECK_INTERVAL
                };
            }

            let mut output = self.output();
            output.next_hops.expire(now);
            // Frames left by a stalled driver could otherwise be stuck until the next send.
            _ = output.transmitter.flush();
        }
    }

    /// Warns and returns `true` if there are new receive queues that could have rings.
    fn report_new_queues(&self) -> bool {
        let queues = sys::receive_queues(&self.name).unwrap_or(0).min(QUEUES_MAX);
        let has_new_queues = queues as usize > self.queues.len();
        if has_new_queues {
            tracing::warn!(
                interface = self.name,
                queues,
                with_rings = self.queues.len(),
                "the interface has new receive queues, whose datagrams use the sockets. Restart \
                 the process to give them rings"
            );
        }
        has_new_queues
    }

    fn resolve(&self, route: Route) {
        // Hold the lock until the result is stored, so that a refresh can't intervene.
        let mut control = lock(&self.control);
        let resolution = control.monitor.resolve(route);
        self.output()
            .next_hops
            .store_resolution(self.clock.now(), route, resolution);
    }
}

#[derive(Debug)]
pub(crate) struct Rings {
    device: Arc<Device>,
    slot: Slot,
    dropped_before: u64,
}

impl Rings {
    #[inline]
    pub(crate) fn all(&self) -> &[Receiver] {
        &self.slot.rings
    }

    #[inline]
    pub(crate) fn all_mut(&mut self) -> &mut [Receiver] {
        &mut self.slot.rings
    }

    pub(crate) fn dropped(&self) -> u64 {
        self.slot.dropped().saturating_sub(self.dropped_before)
    }
}

impl Drop for Rings {
    fn drop(&mut self) {
        self.device.release(std::mem::take(&mut self.slot));
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
