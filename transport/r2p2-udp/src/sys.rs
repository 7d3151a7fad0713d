//! Safe wrappers of the system calls. All `unsafe` code of this crate is here.

use std::fs::File;
use std::io;
use std::mem::{MaybeUninit, offset_of, size_of, size_of_val};
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroUsize;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use libc::{c_int, c_void, cmsghdr, epoll_event, iovec, mmsghdr, pollfd, sockaddr_in, sockaddr_in6, socklen_t};
use r2p2::Address;

use crate::runs::{Runs, WINDOW};

/// Limit on the buffers received by one system call. A higher limit would save little, because the
/// call itself then takes only a few per cent of the time.
pub(super) const RECEIVE_MAX: usize = 16;

/// Memory for each received buffer in bytes. The kernel never returns a longer datagram or run.
pub(super) const BUFFER_LEN: usize = 1 << 16;

/// One received buffer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Head {
    /// Sender's address, or `None` if it is not an IP address.
    pub from: Option<Address>,
    pub len: usize,
    /// For a run: the length of each datagram. The last one may be shorter.
    pub segment: Option<NonZeroUsize>,
}

/// Receives at most `count` buffers without blocking, and never more than [`RECEIVE_MAX`]. Each
/// buffer goes to the next [`BUFFER_LEN`] bytes of `buffer`. Replaces the contents of `heads` by
/// one head for each.
///
/// # Panics
/// If `buffer` is too short for `count` buffers.
pub(super) fn receive(fd: BorrowedFd<'_>, buffer: &mut [u8], count: usize, heads: &mut Vec<Head>) -> io::Result<()> {
    heads.clear();
    let count = count.min(RECEIVE_MAX);
    assert!(count * BUFFER_LEN <= buffer.len(), "the buffer has room for every message");

    let mut names = [const { MaybeUninit::<sockaddr_in6>::uninit() }; RECEIVE_MAX];
    let mut parts = [const { MaybeUninit::<iovec>::uninit() }; RECEIVE_MAX];
    let mut controls = [const { MaybeUninit::<Control>::uninit() }; RECEIVE_MAX];
    let mut messages = [const { MaybeUninit::<mmsghdr>::uninit() }; RECEIVE_MAX];
    for (i, buffer) in buffer.chunks_exact_mut(BUFFER_LEN).take(count).enumerate() {
        let name = names[i].write(address_to_kernel(Address::NONE));
        let part = parts[i].write(iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: BUFFER_LEN });
        let control = controls[i].write(Control::new());
        messages[i].write(message(name, part, 1, Some(control)));
    }

    let received = loop {
        let result = if RECVMMSG.is_forbidden() {
            one_by_one(&mut messages[..count], |message| {
                // SAFETY: the message was initialised above, and everything that it points to outlives
                // the call; see below.
                unsafe { libc::recvmsg(fd.as_raw_fd(), message, libc::MSG_DONTWAIT) }
            })
        } else {
            // SAFETY: the first `count` messages were initialised above. Each points to its own name,
            // part and control message, which outlive the call. Each part is a separate chunk of
            // `buffer`, which is mutably borrowed. There is no timeout.
            check(unsafe {
                libc::recvmmsg(
                    fd.as_raw_fd(),
                    messages.as_mut_ptr().cast(),
                    count as _,
                    libc::MSG_DONTWAIT as _,
                    std::ptr::null_mut(),
                )
            })
        };
        match result {
            Ok(received) => break received,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if Optional::is_refusal(&error) && !RECVMMSG.is_forbidden() => RECVMMSG.forbid(),
            Err(error) => return Err(error),
        }
    };
    for ((message, name), control) in messages[..received].iter().zip(&names).zip(&controls) {
        // SAFETY: `received <= count`, and the first `count` elements of all arrays were
        // initialised above. The kernel only wrote plain integers into them.
        let (message, name, control) =
            unsafe { (message.assume_init_ref(), name.assume_init_ref(), control.assume_init_ref()) };
        heads.push(Head {
            from: address_from_kernel(name),
            len: message.msg_len as usize,
            segment: control.segment(message.msg_hdr.msg_controllen as _),
        });
    }
    Ok(())
}

/// Sends runs in order without blocking, and returns how many the kernel accepted. Fails if it did
/// not accept the first. `source` replaces the choice of the routes, for receivers of its family.
pub(super) fn send(fd: BorrowedFd<'_>, runs: &Runs<'_>, source: Option<IpAddr>) -> io::Result<usize> {
    let mut names = [const { MaybeUninit::<sockaddr_in6>::uninit() }; WINDOW];
    let mut parts = [const { MaybeUninit::<iovec>::uninit() }; WINDOW];
    let mut controls = [const { MaybeUninit::<Control>::uninit() }; WINDOW];
    let mut sourced = [const { MaybeUninit::<Sourced>::uninit() }; WINDOW];
    let mut messages = [const { MaybeUninit::<mmsghdr>::uninit() }; WINDOW];
    let mut count = 0;
    let mut unused = &mut parts[..];
    for (i, run) in runs.iter().enumerate() {
        let (own, others) = std::mem::take(&mut unused).split_at_mut(run.len());
        unused = others;
        for (part, datagram) in own.iter_mut().zip(run.datagrams()) {
            let bytes = &datagram.packet[..];
            part.write(iovec { iov_base: bytes.as_ptr().cast_mut().cast(), iov_len: bytes.len() });
        }
        let first = run.first();
        let name = names[i].write(address_to_kernel(first.to));
        let control = (run.len() > 1).then(|| &mut *controls[i].write(Control::cut_every(first.packet.len())));
        let message = messages[i].write(message(name, own.as_mut_ptr().cast(), run.len(), control));
        if let Some(source) = source.filter(|source| source.is_ipv4() == first.to.ip().is_ipv4()) {
            // A length of 0 asks for no cuts.
            let cut = Control::cut_every(if run.len() > 1 { first.packet.len() } else { 0 });
            let both = sourced[i].write(Sourced::new(cut, source));
            message.msg_hdr.msg_controllen = size_of::<Sourced>() as _;
            message.msg_hdr.msg_control = std::ptr::from_mut(both).cast();
        }
        count = i + 1;
    }
    if count == 0 {
        return Ok(0);
    }
    if !SENDMMSG.is_forbidden() {
        // SAFETY: the first `count` messages were initialised above. Each points to its own name, parts
        // and optional control message, which were initialised and outlive the call. Each part points
        // to bytes that are borrowed for longer than the call, and the kernel only reads them.
        let result = check(unsafe {
            libc::sendmmsg(fd.as_raw_fd(), messages.as_mut_ptr().cast(), count as _, libc::MSG_DONTWAIT as _)
        });
        match result {
            Err(error) if Optional::is_refusal(&error) => {}
            known => return known,
        }
    }
    let result = one_by_one(&mut messages[..count], |message| {
        // SAFETY: the message was initialised above, and everything that it points to outlives the
        // call; see above.
        unsafe { libc::sendmsg(fd.as_raw_fd(), message, libc::MSG_DONTWAIT) }
    });
    // A firewall refuses datagrams with the same error as a sandbox refuses calls. Only a datagram
    // that is accepted now shows that it was the call.
    if result.is_ok() && !SENDMMSG.is_forbidden() {
        SENDMMSG.forbid();
    }
    result
}

/// Calls `transfer` for each message, as the batched calls of the kernel do: returns the number of
/// successful calls, or the error of the first one.
fn one_by_one(
    messages: &mut [MaybeUninit<mmsghdr>],
    mut transfer: impl FnMut(&mut libc::msghdr) -> isize,
) -> io::Result<usize> {
    for (count, message) in messages.iter_mut().enumerate() {
        // SAFETY: the caller has initialised all messages.
        let message = unsafe { message.assume_init_mut() };
        let len = transfer(&mut message.msg_hdr);
        if len < 0 {
            let error = io::Error::last_os_error();
            return if count > 0 { Ok(count) } else { Err(error) };
        }
        message.msg_len = len as _;
    }
    Ok(messages.len())
}

/// A system call that saves time, but that a sandbox may forbid or an old kernel may lack.
struct Optional {
    name: &'static str,
    is_forbidden: AtomicBool,
}

static RECVMMSG: Optional = Optional::new("recvmmsg");
static SENDMMSG: Optional = Optional::new("sendmmsg");
static EPOLL_PWAIT2: Optional = Optional::new("epoll_pwait2");

impl Optional {
    const fn new(name: &'static str) -> Self {
        Self { name, is_forbidden: AtomicBool::new(false) }
    }

    fn is_forbidden(&self) -> bool {
        self.is_forbidden.load(Ordering::Relaxed)
    }

    /// Stops using the call in this process, and logs that once.
    fn forbid(&self) {
        if !self.is_forbidden.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                "this system does not permit the call {}, so slower ones are used; permit it in the profile of the \
                 sandbox (seccomp)",
                self.name
            );
        }
    }

    /// Whether an error can mean that the system refuses a call as such.
    fn is_refusal(error: &io::Error) -> bool {
        matches!(error.raw_os_error(), Some(libc::ENOSYS | libc::EPERM | libc::EACCES))
    }
}

/// Returns whether the kernel can split a run into datagrams when sending.
pub(super) fn can_cut_runs(fd: BorrowedFd<'_>) -> bool {
    let (mut segment, mut len) = (0_i32, size_of::<c_int>() as socklen_t);
    // SAFETY: the kernel writes at most `len` bytes to `segment`, which has this size.
    check(unsafe {
        libc::getsockopt(
            fd.as_raw_fd(),
            libc::SOL_UDP,
            libc::UDP_SEGMENT,
            (&raw mut segment).cast::<c_void>(),
            &raw mut len,
        )
    })
    .is_ok()
}

/// Lets the kernel deliver runs as one buffer on this socket.
pub(super) fn receive_runs(fd: BorrowedFd<'_>) -> io::Result<()> {
    set_int(fd, libc::SOL_UDP, libc::UDP_GRO, 1)
}

/// Waits until `fd` has one of `events`, for at most `timeout`.
pub(super) fn poll(fd: BorrowedFd<'_>, events: i16, timeout: Option<Duration>) -> io::Result<()> {
    let mut interest = pollfd { fd: fd.as_raw_fd(), events, revents: 0 };
    let timeout = timeout.map(timespec);
    let timeout = timeout.as_ref().map_or(std::ptr::null(), std::ptr::from_ref);
    // SAFETY: `interest` is a single valid element. `timeout` is null or points to a value that
    // lives until the end of this function. A null signal mask leaves the mask unchanged.
    check(unsafe { libc::ppoll(&raw mut interest, 1, timeout, std::ptr::null()) })?;
    Ok(())
}

fn timespec(duration: Duration) -> libc::timespec {
    libc::timespec {
        tv_sec: libc::time_t::try_from(duration.as_secs()).unwrap_or(libc::time_t::MAX),
        tv_nsec: duration.subsec_nanos().into(),
    }
}

/// Creates an epoll instance.
pub(super) fn epoll() -> io::Result<OwnedFd> {
    // SAFETY: the call takes only an integer.
    let fd = check(unsafe { libc::epoll_create1(libc::EPOLL_CLOEXEC) })?;
    // SAFETY: the kernel has just created this descriptor, and it has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as c_int) })
}

/// Makes `epoll` report `fd` under `number` whenever it is readable.
pub(super) fn watch(epoll: BorrowedFd<'_>, fd: BorrowedFd<'_>, number: u64) -> io::Result<()> {
    let mut event = epoll_event { events: libc::EPOLLIN as u32, u64: number };
    // SAFETY: the kernel reads the event and keeps no pointer to it.
    check(unsafe { libc::epoll_ctl(epoll.as_raw_fd(), libc::EPOLL_CTL_ADD, fd.as_raw_fd(), &raw mut event) })?;
    Ok(())
}

/// Makes `epoll` stop reporting `fd`.
pub(super) fn unwatch(epoll: BorrowedFd<'_>, fd: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: the kernel reads no event when it removes a descriptor.
    check(unsafe { libc::epoll_ctl(epoll.as_raw_fd(), libc::EPOLL_CTL_DEL, fd.as_raw_fd(), std::ptr::null_mut()) })?;
    Ok(())
}

/// Waits until `epoll` reports an event, for at most `timeout`. Returns the number of events
/// written to `events`.
pub(super) fn wait(epoll: BorrowedFd<'_>, events: &mut [epoll_event], timeout: Option<Duration>) -> io::Result<usize> {
    let max = c_int::try_from(events.len()).unwrap_or(c_int::MAX);
    // On 32-bit targets the kernel's timespec for this call differs from the C library's.
    let is_usable = cfg!(target_pointer_width = "64") && !EPOLL_PWAIT2.is_forbidden();
    if timeout != Some(Duration::ZERO) && is_usable {
        let time = timeout.map(timespec);
        let time = time.as_ref().map_or(std::ptr::null(), std::ptr::from_ref);
        // SAFETY: `events` has at least `max` elements and is mutably borrowed. `time` is null or
        // points to a value that lives until the end of this block. A null signal mask leaves the
        // mask unchanged.
        let result = unsafe {
            libc::syscall(
                libc::SYS_epoll_pwait2,
                epoll.as_raw_fd(),
                events.as_mut_ptr(),
                max,
                time,
                std::ptr::null::<c_void>(),
                0_usize,
            )
        };
        match check(result as c_int) {
            // Linux before 5.11 lacks the call.
            Err(error) if Optional::is_refusal(&error) => EPOLL_PWAIT2.forbid(),
            known => return known,
        }
    }
    if timeout != Some(Duration::ZERO) {
        poll(epoll, libc::POLLIN, timeout)?;
    }
    // SAFETY: `events` has at least `max` elements and is mutably borrowed.
    check(unsafe { libc::epoll_wait(epoll.as_raw_fd(), events.as_mut_ptr(), max, 0) })
}

/// Creates an eventfd as a file. Writing eight bytes adds to its counter, and reading eight bytes
/// returns and resets it.
pub(super) fn event_file() -> io::Result<File> {
    // SAFETY: the call takes only two integers.
    let fd = unsafe { libc::eventfd(0, libc::EFD_NONBLOCK | libc::EFD_CLOEXEC) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the kernel has just created this descriptor, and it has no other owner.
    Ok(File::from(unsafe { OwnedFd::from_raw_fd(fd) }))
}

/// Returns the number of received datagrams that the kernel has dropped on this socket, modulo
/// 2^32.
pub(super) fn kernel_drops(fd: BorrowedFd<'_>) -> io::Result<u32> {
    let mut info = [0_u32; libc::SK_MEMINFO_DROPS as usize + 1];
    let mut len = size_of_val(&info) as socklen_t;
    // SAFETY: the kernel writes at most `len` bytes to `info`, which has this size. Any bytes are a
    // valid `u32`.
    check(unsafe {
        libc::getsockopt(
            fd.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_MEMINFO,
            info.as_mut_ptr().cast::<c_void>(),
            &raw mut len,
        )
    })?;
    if (len as usize) < size_of_val(&info) {
        return Err(io::ErrorKind::Unsupported.into());
    }
    Ok(info[libc::SK_MEMINFO_DROPS as usize])
}

/// Sets a buffer size beyond the system's limit (`SO_RCVBUFFORCE`, `SO_SNDBUFFORCE`), which needs a
/// privilege.
pub(super) fn force_buffer_size(fd: BorrowedFd<'_>, option: c_int, bytes: usize) -> io::Result<()> {
    set_int(fd, libc::SOL_SOCKET, option, c_int::try_from(bytes).unwrap_or(c_int::MAX))
}

fn set_int(fd: BorrowedFd<'_>, level: c_int, option: c_int, value: c_int) -> io::Result<()> {
    // SAFETY: the kernel reads `size_of::<c_int>()` bytes from `value`, which is a `c_int`.
    check(unsafe {
        libc::setsockopt(
            fd.as_raw_fd(),
            level,
            option,
            (&raw const value).cast::<c_void>(),
            size_of::<c_int>() as socklen_t,
        )
    })?;
    Ok(())
}

/// Control message with the length of the datagrams in a run.
#[repr(C)]
struct Control {
    header: cmsghdr,
    /// The value follows the header directly, whose size is a multiple of every integer's
    /// alignment. It has one word because the kernel rounds up to that.
    value: [u8; size_of::<usize>()],
}

impl Control {
    fn new() -> Self {
        // SAFETY: zeros are valid values for the integers in the header. It has private padding on
        // some targets, so it cannot be written as a literal.
        Self { header: unsafe { MaybeUninit::zeroed().assume_init() }, value: Default::default() }
    }

    /// Returns a request to split a buffer into datagrams of `segment` bytes.
    fn cut_every(segment: usize) -> Self {
        let mut control = Self::new();
        let segment = (segment as u16).to_ne_bytes();
        control.header.cmsg_len = (size_of::<cmsghdr>() + segment.len()) as _;
        control.header.cmsg_level = libc::SOL_UDP;
        control.header.cmsg_type = libc::UDP_SEGMENT;
        control.value[..segment.len()].copy_from_slice(&segment);
        control
    }

    /// Returns the segment length if the kernel has written `len` bytes of control data here.
    fn segment(&self, len: usize) -> Option<NonZeroUsize> {
        let Self { header, value: [a, b, c, d, ..] } = self;
        let says = len >= size_of::<cmsghdr>() + size_of::<c_int>()
            && (header.cmsg_level, header.cmsg_type) == (libc::SOL_UDP, libc::UDP_GRO);
        NonZeroUsize::new(usize::try_from(c_int::from_ne_bytes([*a, *b, *c, *d])).ok()?).filter(|_| says)
    }
}

/// A [`Control`], followed by a control message with the source address. The unused rest is shorter than a
/// header, so the kernel ignores it.
#[repr(C)]
struct Sourced {
    cut: Control,
    header: cmsghdr,
    value: [u8; 20],
}

impl Sourced {
    fn new(cut: Control, source: IpAddr) -> Self {
        let (mut header, mut value) = (Control::new().header, [0; 20]);
        let len = match source {
            IpAddr::V4(ip) => {
                (header.cmsg_level, header.cmsg_type) = (libc::IPPROTO_IP, libc::IP_PKTINFO);
                value[offset_of!(libc::in_pktinfo, ipi_spec_dst)..][..4].copy_from_slice(&ip.octets());
                size_of::<libc::in_pktinfo>()
            }
            IpAddr::V6(ip) => {
                (header.cmsg_level, header.cmsg_type) = (libc::IPPROTO_IPV6, libc::IPV6_PKTINFO);
                value[..16].copy_from_slice(&ip.octets());
                size_of::<libc::in6_pktinfo>()
            }
        };
        header.cmsg_len = (size_of::<cmsghdr>() + len) as _;
        Self { cut, header, value }
    }
}

/// Returns a message header with a name, `count` parts and an optional control message.
fn message(name: &mut sockaddr_in6, parts: *mut iovec, count: usize, control: Option<&mut Control>) -> mmsghdr {
    // SAFETY: zeros are a valid message header with null pointers and zero lengths. It has private
    // padding on some targets, so it cannot be written as a literal.
    let mut message: mmsghdr = unsafe { MaybeUninit::zeroed().assume_init() };
    message.msg_hdr.msg_name = std::ptr::from_mut(name).cast();
    message.msg_hdr.msg_namelen = size_of::<sockaddr_in6>() as socklen_t;
    message.msg_hdr.msg_iov = parts;
    message.msg_hdr.msg_iovlen = count as _;
    if let Some(control) = control {
        message.msg_hdr.msg_control = std::ptr::from_mut(control).cast();
        message.msg_hdr.msg_controllen = size_of::<Control>() as _;
    }
    message
}

// One type holds the names of both families: an IPv4 address lies where IPv6 has its flow label.
const _: () = assert!(offset_of!(sockaddr_in, sin_addr) == offset_of!(sockaddr_in6, sin6_flowinfo));
const _: () = assert!(offset_of!(sockaddr_in, sin_port) == offset_of!(sockaddr_in6, sin6_port));

/// Linux accepts a name that is longer than its family needs, and an IPv4 name on a dual-stack socket.
fn address_to_kernel(address: Address) -> sockaddr_in6 {
    let (family, sin6_flowinfo, s6_addr) = match address.ip() {
        IpAddr::V4(ip) => (libc::AF_INET, ip.to_bits().to_be(), [0; 16]),
        IpAddr::V6(ip) => (libc::AF_INET6, 0, ip.octets()),
    };
    sockaddr_in6 {
        sin6_family: family as libc::sa_family_t,
        sin6_port: address.port().to_be(),
        sin6_flowinfo,
        sin6_addr: libc::in6_addr { s6_addr },
        sin6_scope_id: 0,
    }
}

fn address_from_kernel(name: &sockaddr_in6) -> Option<Address> {
    let port = u16::from_be(name.sin6_port);
    match c_int::from(name.sin6_family) {
        libc::AF_INET => Some(Address::v4(Ipv4Addr::from_bits(u32::from_be(name.sin6_flowinfo)), port)),
        libc::AF_INET6 => Some(Address::v6(name.sin6_addr.s6_addr.into(), port)),
        _ => None,
    }
}

/// Converts the result of a system call that returns a count, or -1 with the error in `errno`.
fn check(result: c_int) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::last_os_error())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_convert_to_kernel_format_and_back() {
        let address = Address::v4(Ipv4Addr::new(239, 1, 2, 3), 0x1234);
        let name = address_to_kernel(address);
        assert_eq!(name.sin6_port.to_ne_bytes(), [0x12, 0x34]);
        assert_eq!(name.sin6_flowinfo.to_ne_bytes(), [239, 1, 2, 3]);
        assert_eq!(address_from_kernel(&name), Some(address));
        let address = "[fd00::7]:9".parse().unwrap();
        assert_eq!(address_from_kernel(&address_to_kernel(address)), Some(address));
        let other = sockaddr_in6 { sin6_family: libc::AF_UNIX as libc::sa_family_t, ..name };
        assert_eq!(address_from_kernel(&other), None);
    }
}
