//! Sending and receiving datagrams.

use std::io;
use std::mem::{MaybeUninit, offset_of};
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroUsize;
use std::os::fd::{AsRawFd, BorrowedFd};

use hovercraft_platform::network::SourceControl;
use libc::{c_int, cmsghdr, iovec, mmsghdr, sockaddr_in, sockaddr_in6, socklen_t};
use r2p2::Address;

use super::result::{check, is_refusal};
use crate::datapath::Outgoing;
use crate::linux::runs::{Runs, WINDOW};

/// Limit on the buffers received by one system call. A higher limit would save little, because the
/// call itself then takes only a few per cent of the time.
pub(crate) const RECEIVE_MAX: usize = 16;

/// Memory for each received buffer in bytes. The kernel never returns a longer datagram, or a
/// longer buffer of coalesced datagrams (GRO).
pub(crate) const BUFFER_LEN: usize = 1 << 16;

/// Metadata of one received buffer, which holds one datagram or several that the kernel has
/// coalesced.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Head {
    /// Sender's address, or `None` if it is not an IP address.
    pub from: Option<Address>,
    pub len: usize,
    /// If the buffer holds several coalesced datagrams (GRO): the length of each in bytes. The last
    /// one may be shorter.
    pub segment: Option<NonZeroUsize>,
    /// Time of arrival in µs since the Unix epoch, if the kernel has stated it.
    pub arrived: Option<u64>,
}

/// Receives at most `count` buffers without blocking, and never more than [`RECEIVE_MAX`]. Each
/// buffer goes to the next [`BUFFER_LEN`] bytes of `buffer`. Replaces the contents of `heads` by
/// the metadata of each received buffer.
///
/// # Panics
/// If `buffer` is too short for `count` buffers.
pub(crate) fn receive(
    fd: BorrowedFd<'_>,
    buffer: &mut [u8],
    count: usize,
    heads: &mut Vec<Head>,
) -> io::Result<()> {
    heads.clear();
    let count = count.min(RECEIVE_MAX);
    assert!(
        count * BUFFER_LEN <= buffer.len(),
        "the buffer has room for every message"
    );

    let mut names = [const { MaybeUninit::<sockaddr_in6>::uninit() }; RECEIVE_MAX];
    let mut parts = [const { MaybeUninit::<iovec>::uninit() }; RECEIVE_MAX];
    let mut controls = [const { MaybeUninit::<Notes>::uninit() }; RECEIVE_MAX];
    let mut messages = [const { MaybeUninit::<mmsghdr>::uninit() }; RECEIVE_MAX];
    for (i, buffer) in buffer.chunks_exact_mut(BUFFER_LEN).take(count).enumerate() {
        let name = names[i].write(address_to_kernel(Address::NONE));
        let part = parts[i].write(iovec {
            iov_base: buffer.as_mut_ptr().cast(),
            iov_len: BUFFER_LEN,
        });
        let header = &mut messages[i].write(message(name, part, 1, None)).msg_hdr;
        header.msg_control = std::ptr::from_mut(controls[i].write(Notes::default())).cast();
        header.msg_controllen = size_of::<Notes>() as _;
    }

    let received = loop {
        // SAFETY: the first `count` messages were initialised above. Each points to its own name,
        // part and control message, which outlive the call. Each part is a separate chunk of
        // `buffer`, which is mutably borrowed. There is no timeout.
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
        // SAFETY: `received <= count`, and the first `count` elements of all arrays were
        // initialised above. The kernel only wrote plain integers into them.
        let (message, name, control) = unsafe {
            (
                message.assume_init_ref(),
                name.assume_init_ref(),
                control.assume_init_ref(),
            )
        };
        let (segment, arrived) = control.read(message.msg_hdr.msg_controllen as _);
        heads.push(Head {
            from: address_from_kernel(name),
            len: message.msg_len as usize,
            segment,
            arrived,
        });
    }
    Ok(())
}

/// Sends runs (groups of datagrams to one receiver) in order without blocking, and returns how many
/// the kernel accepted. Fails if it did not accept the first. `source` overrides the source address
/// for receivers of its IP family.
pub(crate) fn send(
    fd: BorrowedFd<'_>,
    runs: &Runs<'_>,
    source: Option<IpAddr>,
) -> io::Result<usize> {
    let mut all = runs.iter();
    match (all.next(), all.next(), source) {
        (Some(run), None, None) if run.is_single() => {
            // `sendto` spares the kernel the copies of a header and a vector.
            send_one(fd, run.first())?;
            Ok(1)
        }
        _ => send_many(fd, runs, source),
    }
}

fn send_one(fd: BorrowedFd<'_>, Outgoing { to, packet, .. }: &Outgoing) -> io::Result<()> {
    let name = address_to_kernel(*to);
    // SAFETY: `packet` and `name` outlive the call, and have the stated lengths. The kernel only
    // reads them.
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

/// Sends `runs` (groups of datagrams that each form one kernel message) with one `sendmmsg` call,
/// and returns how many the kernel accepted. Not inlined, because its arrays touch several pages of
/// the stack.
#[inline(never)]
fn send_many(fd: BorrowedFd<'_>, runs: &Runs<'_>, source: Option<IpAddr>) -> io::Result<usize> {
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
            part.write(iovec {
                iov_base: bytes.as_ptr().cast_mut().cast(),
                iov_len: bytes.len(),
            });
        }
        let first = run.first();
        let name = names[i].write(address_to_kernel(first.to));
        let control = (run.len() > 1)
            .then(|| &mut *controls[i].write(Control::cut_every(first.packet.len())));
        let message = messages[i].write(message(name, own.as_mut_ptr().cast(), run.len(), control));
        if let Some(source) = source.filter(|source| source.is_ipv4() == first.to.ip().is_ipv4()) {
            // A length of 0 asks for no cuts.
            let cut = Control::cut_every(if run.len() > 1 { first.packet.len() } else { 0 });
            let both = sourced[i].write(Sourced {
                cut,
                source: SourceControl::new(source),
            });
            message.msg_hdr.msg_controllen =
                (size_of::<Control>() + both.source.as_bytes().len()) as _;
            message.msg_hdr.msg_control = std::ptr::from_mut(both).cast();
        }
        count = i + 1;
    }
    if count == 0 {
        return Ok(0);
    }
    // SAFETY: the first `count` messages were initialised above. Each points to its own name, parts
    // and optional control message, which were initialised and outlive the call. Each part points
    // to bytes that are borrowed for longer than the call, and the kernel only reads them.
    check(unsafe {
        libc::sendmmsg(
            fd.as_raw_fd(),
            messages.as_mut_ptr().cast(),
            count as _,
            libc::MSG_DONTWAIT as _,
        )
    })
}

/// Returns the name of the system call `recvmmsg` or `sendmmsg` if a sandbox forbids it or the
/// kernel lacks it. Returns `None` if both are available.
pub(crate) fn forbidden_call() -> Option<&'static str> {
    // A permitted call fails with another error, because there is no such descriptor.
    let is_forbidden = |result| check(result).is_err_and(|error| is_refusal(&error));
    // SAFETY: neither call gets a message or a timeout.
    unsafe {
        if is_forbidden(libc::recvmmsg(
            -1,
            std::ptr::null_mut(),
            0,
            0,
            std::ptr::null_mut(),
        )) {
            return Some("recvmmsg");
        }
        is_forbidden(libc::sendmmsg(-1, std::ptr::null_mut(), 0, 0)).then_some("sendmmsg")
    }
}

/// Control message (`UDP_SEGMENT`) with the length of the datagrams into which the kernel splits a
/// sent buffer.
#[repr(C)]
struct Control {
    header: cmsghdr,
    /// The control message's data. It directly follows the header, whose size is a multiple of
    /// every integer's alignment. It is one word long, because the kernel rounds up to that.
    value: [u8; size_of::<usize>()],
}

impl Control {
    fn new() -> Self {
        // SAFETY: zeros are valid values for the integers in the header. It has private padding on
        // some targets, so it cannot be written as a literal.
        Self {
            header: unsafe { MaybeUninit::zeroed().assume_init() },
            value: Default::default(),
        }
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
}

/// Room for the control messages of a received buffer: its time of arrival, and the length of the
/// datagrams that the kernel has coalesced in it.
#[repr(C, align(8))]
struct Notes([u8; 64]);

impl Default for Notes {
    fn default() -> Self {
        Self([0; 64])
    }
}

impl Notes {
    /// Parses the `len` bytes of control messages that the kernel has written into this buffer.
    /// Returns the GRO segment size and the arrival time, for [`Head::segment`] and
    /// [`Head::arrived`].
    fn read(&self, len: usize) -> (Option<NonZeroUsize>, Option<u64>) {
        // The kernel's header is a length of one word, a level and a type.
        const WORD: usize = size_of::<usize>();
        let int = |bytes: &[u8]| bytes.first_chunk().copied().map(c_int::from_ne_bytes);
        let word = |bytes: &[u8]| bytes.first_chunk().copied().map(usize::from_ne_bytes);
        let mut rest = &self.0[..len.min(self.0.len())];
        let mut segment = None;
        let mut arrived = None;
        while let Some(end) = word(rest)
            && let Some(value) = rest.get(size_of::<cmsghdr>()..end)
        {
            match (int(&rest[WORD..]), int(&rest[WORD + size_of::<c_int>()..])) {
                (Some(libc::SOL_UDP), Some(libc::UDP_GRO)) => {
                    segment = int(value).and_then(|len| NonZeroUsize::new(len.try_into().ok()?));
                }
                (Some(libc::SOL_SOCKET), Some(libc::SCM_TIMESTAMP)) if value.len() == 2 * WORD => {
                    let time = word(value).zip(word(&value[WORD..]));
                    arrived = time.map(|(seconds, micros)| {
                        (seconds as u64).wrapping_mul(1_000_000) + micros as u64
                    });
                }
                _ => {}
            }
            rest = rest.get(end.next_multiple_of(WORD)..).unwrap_or_default();
        }
        (segment, arrived)
    }
}

/// Two consecutive control messages for sending: a [`Control`] with the `UDP_SEGMENT` size, and one
/// that sets the source address.
#[repr(C)]
struct Sourced {
    cut: Control,
    source: SourceControl,
}

const _: () = assert!(offset_of!(Sourced, source) == size_of::<Control>());

/// Builds an `mmsghdr` from the socket address `name`, the `count` buffers at `parts`, and an
/// optional control message.
fn message(
    name: &mut sockaddr_in6,
    parts: *mut iovec,
    count: usize,
    control: Option<&mut Control>,
) -> mmsghdr {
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

/// Converts an address to the kernel's form, using `sockaddr_in6` for both families. Linux accepts
/// an address structure that is longer than its family needs, and an IPv4 address on a dual-stack
/// socket.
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
