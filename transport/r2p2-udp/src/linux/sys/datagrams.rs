use std::io;
use std::mem::{MaybeUninit, offset_of};
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroUsize;
use std::os::fd::{AsRawFd, BorrowedFd};

use hovercraft_platform::network::SourceControl;
use libc::{c_int, cmsghdr, iovec, mmsghdr, sockaddr_in, sockaddr_in6, socklen_t};
use r2p2::Address;

use super::result::{check, is_unavailable};
use crate::datapath::Outgoing;
use crate::linux::runs::{Runs, WINDOW};

/// Buffers per `recvmmsg`. More would gain little, as call overhead is down to a few percent.
pub(crate) const RECEIVE_MAX: usize = 16;

/// Enough for any datagram or GRO buffer.
pub(crate) const BUFFER_LEN: usize = 1 << 16;

#[derive(Clone, Copy, Debug)]
pub(crate) struct BufferMeta {
    /// `None` if the sender has no IP address.
    pub from: Option<Address>,
    pub len: usize,
    /// The GRO segment size, if datagrams were coalesced.
    pub segment: Option<NonZeroUsize>,
    /// In µs since the Unix epoch.
    pub arrived: Option<u64>,
}

/// Receives into up to `count` chunks of `buffer` without blocking, and overwrites `metas`.
pub(crate) fn receive(
    fd: BorrowedFd<'_>,
    buffer: &mut [u8],
    count: usize,
    metas: &mut Vec<BufferMeta>,
) -> io::Result<()> {
    metas.clear();
    let count = count.min(RECEIVE_MAX);
    assert!(
        count * BUFFER_LEN <= buffer.len(),
        "the buffer must fit `count` messages"
    );

    let mut names = [const { MaybeUninit::<sockaddr_in6>::uninit() }; RECEIVE_MAX];
    let mut iovecs = [const { MaybeUninit::<iovec>::uninit() }; RECEIVE_MAX];
    let mut controls = [const { MaybeUninit::<ReceiveControl>::uninit() }; RECEIVE_MAX];
    let mut messages = [const { MaybeUninit::<mmsghdr>::uninit() }; RECEIVE_MAX];
    let (buffers, _) = buffer.as_chunks_mut::<BUFFER_LEN>();
    for (i, buffer) in buffers.iter_mut().take(count).enumerate() {
        let name = names[i].write(address_to_kernel(Address::NONE));
        let chunk = iovecs[i].write(iovec {
            iov_base: buffer.as_mut_ptr().cast(),
            iov_len: BUFFER_LEN,
        });
        let header = &mut messages[i]
            .write(message_header(name, chunk, 1, None))
            .msg_hdr;
        header.msg_control =
            std::ptr::from_mut(controls[i].write(ReceiveControl::default())).cast();
        header.msg_controllen = size_of::<ReceiveControl>() as _;
    }

    let received = loop {
        // SAFETY: the first `count` messages were initialised above. Each points to its own name,
        // control buffer and chunk of `buffer`, all of which outlive the call.
        let result = check(unsafe {
            let messages = messages.as_mut_ptr().cast();
            let flags = libc::MSG_DONTWAIT as _;
            libc::recvmmsg(
                fd.as_raw_fd(),
                messages,
                count as _,
                flags,
                std::ptr::null_mut(),
            )
        });
        match result {
            Ok(received) => break received,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    };

    for ((message, name), control) in messages[..received].iter().zip(&names).zip(&controls) {
        // SAFETY: `received <= count`, so these elements were initialised above, and the kernel
        // only wrote integers to them.
        let (message, name, control) = unsafe {
            (
                message.assume_init_ref(),
                name.assume_init_ref(),
                control.assume_init_ref(),
            )
        };
        let ControlValues { segment, arrived } = control.parse(message.msg_hdr.msg_controllen as _);
        metas.push(BufferMeta {
            from: address_from_kernel(name),
            len: message.msg_len as usize,
            segment,
            arrived,
        });
    }
    Ok(())
}

/// Returns how many runs the kernel accepted, and fails only if that's none.
pub(crate) fn send(
    fd: BorrowedFd<'_>,
    runs: &Runs<'_>,
    source: Option<IpAddr>,
) -> io::Result<usize> {
    let mut iter = runs.iter();
    match (iter.next(), iter.next(), source) {
        (Some(run), None, None) if run.is_single() => {
            // `sendto` saves the kernel from copying a header and an iovec.
            send_one(fd, run.first())?;
            Ok(1)
        }
        _ => send_many(fd, runs, source),
    }
}

fn send_one(fd: BorrowedFd<'_>, Outgoing { to, packet, .. }: &Outgoing) -> io::Result<()> {
    let name = address_to_kernel(*to);
    // SAFETY: `packet` and `name` are valid for reads of the given lengths.
    let sent = unsafe {
        libc::sendto(
            fd.as_raw_fd(),
            packet.as_ptr().cast(),
            packet.len(),
            libc::MSG_DONTWAIT,
            std::ptr::from_ref(&name).cast(),
            size_of::<sockaddr_in6>() as socklen_t,
        )
    };
    if sent < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(())
    }
}

// Not inlined, because the arrays span several stack pages.
#[inline(never)]
fn send_many(fd: BorrowedFd<'_>, runs: &Runs<'_>, source: Option<IpAddr>) -> io::Result<usize> {
    let mut names = [const { MaybeUninit::<sockaddr_in6>::uninit() }; WINDOW];
    let mut iovecs = [const { MaybeUninit::<iovec>::uninit() }; WINDOW];
    let mut controls = [const { MaybeUninit::<SegmentControl>::uninit() }; WINDOW];
    let mut sourced_controls = [const { MaybeUninit::<SourcedControl>::uninit() }; WINDOW];
    let mut messages = [const { MaybeUninit::<mmsghdr>::uninit() }; WINDOW];

    let mut count = 0;
    let mut free_iovecs = &mut iovecs[..];
    for (i, run) in runs.iter().enumerate() {
        let (run_iovecs, rest) = std::mem::take(&mut free_iovecs).split_at_mut(run.len());
        free_iovecs = rest;
        for (slot, datagram) in run_iovecs.iter_mut().zip(run.datagrams()) {
            let bytes = &datagram.packet[..];
            slot.write(iovec {
                iov_base: bytes.as_ptr().cast_mut().cast(),
                iov_len: bytes.len(),
            });
        }

        let first = run.first();
        let name = names[i].write(address_to_kernel(first.to));
        let control = if run.len() > 1 {
            Some(controls[i].write(SegmentControl::with_segment_size(first.packet.len())))
        } else {
            None
        };
        let message = messages[i].write(message_header(
            name,
            run_iovecs.as_mut_ptr().cast(),
            run.len(),
            control,
        ));

        // To choose the source address, replace the control message with a combined one.
        if let Some(source) = source
            && source.is_ipv4() == first.to.ip().is_ipv4()
        {
            // A segment size of 0 disables segmentation.
            let segment = SegmentControl::with_segment_size(if run.len() > 1 {
                first.packet.len()
            } else {
                0
            });
            let combined = sourced_controls[i].write(SourcedControl {
                segment,
                source: SourceControl::new(source),
            });
            message.msg_hdr.msg_controllen =
                (size_of::<SegmentControl>() + combined.source.as_bytes().len()) as _;
            message.msg_hdr.msg_control = std::ptr::from_mut(combined).cast();
        }
        count = i + 1;
    }
    if count == 0 {
        return Ok(0);
    }

    // SAFETY: the first `count` messages were initialised above, as were the names, iovecs and
    // control messages they point to. All of these and the payloads outlive the call, and the
    // kernel only reads the payloads.
    check(unsafe {
        libc::sendmmsg(
            fd.as_raw_fd(),
            messages.as_mut_ptr().cast(),
            count as _,
            libc::MSG_DONTWAIT as _,
        )
    })
}

/// Returns `"recvmmsg"` or `"sendmmsg"` if that call is forbidden or unsupported.
pub(crate) fn forbidden_call() -> Option<&'static str> {
    // A permitted call fails with `EBADF` instead.
    let is_forbidden = |result| check(result).is_err_and(|error| is_unavailable(&error));
    let null = std::ptr::null_mut();

    // SAFETY: we pass no messages and no timeout.
    if is_forbidden(unsafe { libc::recvmmsg(-1, null, 0, 0, std::ptr::null_mut()) }) {
        return Some("recvmmsg");
    }
    // SAFETY: we pass no messages.
    if is_forbidden(unsafe { libc::sendmmsg(-1, null, 0, 0) }) {
        return Some("sendmmsg");
    }
    None
}

#[repr(C)]
struct SegmentControl {
    header: cmsghdr,
    /// Directly follows the header, and is padded to a word as the kernel expects.
    value: [u8; size_of::<usize>()],
}

impl SegmentControl {
    fn new() -> Self {
        // SAFETY: all zeros is a valid header. Private padding on some targets rules out a literal.
        let header = unsafe { MaybeUninit::zeroed().assume_init() };
        Self {
            header,
            value: Default::default(),
        }
    }

    fn with_segment_size(segment: usize) -> Self {
        let mut control = Self::new();
        let segment = (segment as u16).to_ne_bytes();
        control.header.cmsg_len = (size_of::<cmsghdr>() + segment.len()) as _;
        control.header.cmsg_level = libc::SOL_UDP;
        control.header.cmsg_type = libc::UDP_SEGMENT;
        control.value[..segment.len()].copy_from_slice(&segment);
        control
    }
}

#[repr(C, align(8))]
struct ReceiveControl([u8; 64]);

impl Default for ReceiveControl {
    fn default() -> Self {
        Self([0; 64])
    }
}

/// What the kernel's control messages say about a received buffer.
struct ControlValues {
    segment: Option<NonZeroUsize>,
    arrived: Option<u64>,
}

impl ReceiveControl {
    /// Parses the first `len` bytes into [`BufferMeta::segment`] and [`BufferMeta::arrived`].
    fn parse(&self, len: usize) -> ControlValues {
        // A header is a word-sized length, a level and a type.
        const WORD: usize = size_of::<usize>();
        let read_int = |bytes: &[u8]| bytes.first_chunk().copied().map(c_int::from_ne_bytes);
        let read_word = |bytes: &[u8]| bytes.first_chunk().copied().map(usize::from_ne_bytes);

        let mut rest = &self.0[..len.min(self.0.len())];
        let mut segment = None;
        let mut arrived = None;
        while let Some(message_len) = read_word(rest)
            && let Some(value) = rest.get(size_of::<cmsghdr>()..message_len)
        {
            let level = read_int(&rest[WORD..]);
            let kind = read_int(&rest[WORD + size_of::<c_int>()..]);
            match (level, kind) {
                (Some(libc::SOL_UDP), Some(libc::UDP_GRO)) => {
                    segment =
                        read_int(value).and_then(|len| NonZeroUsize::new(len.try_into().ok()?));
                }
                (Some(libc::SOL_SOCKET), Some(libc::SCM_TIMESTAMP)) if value.len() == 2 * WORD => {
                    let time = read_word(value).zip(read_word(&value[WORD..]));
                    arrived = time.map(|(seconds, micros)| {
                        (seconds as u64).wrapping_mul(1_000_000) + micros as u64
                    });
                }
                _ => {}
            }
            rest = rest
                .get(message_len.next_multiple_of(WORD)..)
                .unwrap_or_default();
        }
        ControlValues { segment, arrived }
    }
}

#[repr(C)]
struct SourcedControl {
    segment: SegmentControl,
    source: SourceControl,
}

const _: () = assert!(offset_of!(SourcedControl, source) == size_of::<SegmentControl>());

fn message_header(
    name: &mut sockaddr_in6,
    iovecs: *mut iovec,
    count: usize,
    control: Option<&mut SegmentControl>,
) -> mmsghdr {
    // SAFETY: all zeros is a valid header. Private padding on some targets rules out a literal.
    let mut message: mmsghdr = unsafe { MaybeUninit::zeroed().assume_init() };
    message.msg_hdr.msg_name = std::ptr::from_mut(name).cast();
    message.msg_hdr.msg_namelen = size_of::<sockaddr_in6>() as socklen_t;
    message.msg_hdr.msg_iov = iovecs;
    message.msg_hdr.msg_iovlen = count as _;
    if let Some(control) = control {
        message.msg_hdr.msg_control = std::ptr::from_mut(control).cast();
        message.msg_hdr.msg_controllen = size_of::<SegmentControl>() as _;
    }
    message
}

// `sockaddr_in6` serves for both families, with an IPv4 address in place of the flow label.
const _: () = assert!(offset_of!(sockaddr_in, sin_addr) == offset_of!(sockaddr_in6, sin6_flowinfo));
const _: () = assert!(offset_of!(sockaddr_in, sin_port) == offset_of!(sockaddr_in6, sin6_port));

/// Converts an address of either family to a `sockaddr_in6`.
///
/// Linux accepts oversized address structs, as well as IPv4 addresses on dual-stack sockets.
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
        libc::AF_INET => Some(Address::v4(
            Ipv4Addr::from_bits(u32::from_be(name.sin6_flowinfo)),
            port,
        )),
        libc::AF_INET6 => Some(Address::v6(name.sin6_addr.s6_addr.into(), port)),
        _ => None,
    }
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
        assert_eq!(
            address_from_kernel(&address_to_kernel(address)),
            Some(address)
        );
        let other = sockaddr_in6 {
            sin6_family: libc::AF_UNIX as libc::sa_family_t,
            ..name
        };
        assert_eq!(address_from_kernel(&other), None);
    }
}
