//! The XDP program, assembled here so that the build needs no BPF compiler. It redirects
//! unfragmented UDP over option-less IPv4 for the addresses in its map, and passes everything else
//! to the kernel.

use std::io;
use std::net::SocketAddrV4;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use crate::frame::{FRAME_MAX, HEADERS_LEN};
use crate::sys::bpf::{self, Instruction, Map, MapKind};

/// A wildcard socket needs one entry per interface address.
const ADDRESSES_MAX: u32 = 4096;

pub(crate) const XDP_PASS: i32 = 2;
pub(crate) const XDP_REDIRECT: i32 = 4;

/// A loaded program. Its rings are grouped into *slots* of one ring per receive queue.
#[derive(Debug)]
pub(crate) struct Program {
    fd: OwnedFd,
    /// Maps an address to the index of its slot's first ring.
    addresses: Map<8>,
    rings: Map<4>,
    queues: u32,
}

impl Program {
    /// Frames on queues beyond the first `queues` are passed to the kernel.
    pub(crate) fn load(queues: u32, slots: u32) -> io::Result<Self> {
        let addresses = Map::create(MapKind::Hash, ADDRESSES_MAX)?;
        let rings = Map::create(MapKind::XdpSockets, queues * slots)?;
        let fd = bpf::load_xdp_program(&assemble(addresses.as_fd(), rings.as_fd(), queues))?;
        Ok(Self {
            fd,
            addresses,
            rings,
            queues,
        })
    }

    pub(crate) fn set_ring(&self, slot: u32, queue: u32, socket: BorrowedFd<'_>) -> io::Result<()> {
        self.rings.insert(
            (slot * self.queues + queue).to_ne_bytes(),
            socket.as_raw_fd().cast_unsigned(),
        )
    }

    pub(crate) fn redirect(&self, address: SocketAddrV4, slot: u32) -> io::Result<()> {
        self.addresses.insert(map_key(address), slot * self.queues)
    }

    pub(crate) fn remove_redirect(&self, address: SocketAddrV4) -> io::Result<()> {
        self.addresses.remove(map_key(address))
    }
}

impl AsFd for Program {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

fn map_key(address: SocketAddrV4) -> [u8; 8] {
    let [a, b, c, d] = address.ip().octets();
    let [high, low] = address.port().to_be_bytes();
    [a, b, c, d, high, low, 0, 0]
}

/// Builds the program, which looks up a frame's destination in `addresses` and redirects it to one
/// of the `rings`.
fn assemble(addresses: BorrowedFd<'_>, rings: BorrowedFd<'_>, queues: u32) -> Vec<Instruction> {
    use Register::{R0, R1, R2, R3, R4, R6, R7, R8, R10};

    // Offsets in `struct xdp_md`.
    const DATA: i16 = 0;
    const DATA_END: i16 = 4;
    const RX_QUEUE: i16 = 16;
    // Offsets in the frame.
    const ETHER_TYPE: i16 = 12;
    const VERSION_AND_LENGTH: i16 = 14;
    const FRAGMENT: i16 = 20;
    const PROTOCOL: i16 = 23;
    const DESTINATION_IP: i16 = 30;
    const DESTINATION_PORT: i16 = 36;
    // Offset of the map key on the stack.
    const KEY: i16 = -8;
    const IPV4_WITHOUT_OPTIONS: i32 = 0x45;
    const MORE_FRAGMENTS_AND_OFFSET: u16 = 0x3fff;

    let big_endian = |value: u16| i32::from(value.to_be());
    let mut code = Assembler::default();

    // R6 to R8 survive calls.
    code.load(Size::U32, R6, R1, DATA_END);
    code.load(Size::U32, R7, R1, DATA);
    code.load(Size::U32, R8, R1, RX_QUEUE);
    code.pass_if(R8, Test::AtLeast, queues.cast_signed());

    // Pass frames shorter than the headers or longer than `FRAME_MAX`.
    code.set(R4, R7);
    code.add(R4, HEADERS_LEN as i32);
    code.pass_if(R4, Test::Above, R6);
    code.set(R4, R7);
    code.add(R4, FRAME_MAX as i32 + 1);
    code.pass_if(R4, Test::AtMost, R6);

    code.load(Size::U16, R4, R7, ETHER_TYPE);
    code.pass_if(R4, Test::NotEqual, big_endian(libc::ETH_P_IP as u16));
    code.load(Size::U8, R4, R7, VERSION_AND_LENGTH);
    code.pass_if(R4, Test::NotEqual, IPV4_WITHOUT_OPTIONS);
    code.load(Size::U8, R4, R7, PROTOCOL);
    code.pass_if(R4, Test::NotEqual, libc::IPPROTO_UDP);
    code.load(Size::U16, R4, R7, FRAGMENT);
    code.pass_if(R4, Test::AnyBit, big_endian(MORE_FRAGMENTS_AND_OFFSET));

    // R0 = addresses.get(key)
    code.set(R4, 0);
    code.store(Size::U64, R10, KEY, R4);
    code.load(Size::U32, R4, R7, DESTINATION_IP);
    code.store(Size::U32, R10, KEY, R4);
    code.load(Size::U16, R4, R7, DESTINATION_PORT);
    code.store(Size::U16, R10, KEY + 4, R4);
    code.set_map(R1, addresses);
    code.set(R2, R10);
    code.add(R2, i32::from(KEY));
    code.call(Helper::MapLookup);
    code.pass_if(R0, Test::Equal, 0);

    // R0 = redirect(rings, first ring + queue), or XDP_PASS if there is no such ring.
    code.load(Size::U32, R2, R0, 0);
    code.add(R2, R8);
    code.set_map(R1, rings);
    code.set(R3, XDP_PASS);
    code.call(Helper::RedirectMap);
    code.pass_if(R0, Test::NotEqual, XDP_REDIRECT);

    // Overwrite the MAC addresses with the arrival time, which congestion control needs.
    code.call(Helper::MonotonicTime);
    code.store(Size::U64, R7, 0, R0);
    code.exit(XDP_REDIRECT);

    code.finish()
}

/// R0 holds results, R1 to R5 arguments, and R10 the frame pointer.
#[derive(Clone, Copy)]
enum Register {
    R0 = 0,
    R1 = 1,
    R2 = 2,
    R3 = 3,
    R4 = 4,
    R6 = 6,
    R7 = 7,
    R8 = 8,
    R10 = 10,
}

enum Operand {
    Register(Register),
    Immediate(i32),
}

impl From<Register> for Operand {
    fn from(register: Register) -> Self {
        Self::Register(register)
    }
}

impl From<i32> for Operand {
    fn from(value: i32) -> Self {
        Self::Immediate(value)
    }
}

enum Size {
    U32 = 0x00,
    U16 = 0x08,
    U8 = 0x10,
    U64 = 0x18,
}

/// Conditional jump opcodes. Comparisons are unsigned.
enum Test {
    Equal = 0x15,
    Above = 0x25,
    AtLeast = 0x35,
    AnyBit = 0x45,
    NotEqual = 0x55,
    AtMost = 0xb5,
}

enum Helper {
    MapLookup = 1,
    MonotonicTime = 5,
    RedirectMap = 51,
}

/// Encodes BPF instructions (RFC 9669). All jumps target a shared `XDP_PASS` exit.
#[derive(Default)]
struct Assembler {
    code: Vec<Instruction>,
    jumps: Vec<usize>,
}

impl Assembler {
    const MOVE: u8 = 0xb7;
    const ADD: u8 = 0x07;
    const LOAD: u8 = 0x61;
    const STORE: u8 = 0x63;
    const LOAD_IMMEDIATE_64: u8 = 0x18;
    const CALL: u8 = 0x85;
    const EXIT: u8 = 0x95;
    const SOURCE_IS_REGISTER: u8 = 0x08;

    fn set(&mut self, target: Register, value: impl Into<Operand>) {
        self.emit_operation(Self::MOVE, target, value.into());
    }

    fn add(&mut self, target: Register, value: impl Into<Operand>) {
        self.emit_operation(Self::ADD, target, value.into());
    }

    fn pass_if(&mut self, left: Register, test: Test, right: impl Into<Operand>) {
        self.jumps.push(self.code.len());
        self.emit_operation(test as u8, left, right.into());
    }

    fn load(&mut self, size: Size, target: Register, base: Register, offset: i16) {
        self.code.push(Instruction::new(
            Self::LOAD | size as u8,
            target as u8,
            base as u8,
            offset,
            0,
        ));
    }

    fn store(&mut self, size: Size, base: Register, offset: i16, value: Register) {
        self.code.push(Instruction::new(
            Self::STORE | size as u8,
            base as u8,
            value as u8,
            offset,
            0,
        ));
    }

    fn set_map(&mut self, target: Register, map: BorrowedFd<'_>) {
        const PSEUDO_MAP_FD: u8 = 1;

        // A 64-bit immediate takes two instructions.
        self.code.push(Instruction::new(
            Self::LOAD_IMMEDIATE_64,
            target as u8,
            PSEUDO_MAP_FD,
            0,
            map.as_raw_fd(),
        ));
        self.code.push(Instruction::new(0, 0, 0, 0, 0));
    }

    fn call(&mut self, helper: Helper) {
        self.code
            .push(Instruction::new(Self::CALL, 0, 0, 0, helper as i32));
    }

    fn exit(&mut self, action: i32) {
        self.set(Register::R0, action);
        self.code.push(Instruction::new(Self::EXIT, 0, 0, 0, 0));
    }

    fn emit_operation(&mut self, opcode: u8, target: Register, operand: Operand) {
        self.code.push(match operand {
            Operand::Register(source) => Instruction::new(
                opcode | Self::SOURCE_IS_REGISTER,
                target as u8,
                source as u8,
                0,
                0,
            ),
            Operand::Immediate(value) => Instruction::new(opcode, target as u8, 0, 0, value),
        });
    }

    fn finish(mut self) -> Vec<Instruction> {
        let pass = self.code.len();
        for &jump in &self.jumps {
            self.code[jump].set_offset((pass - jump - 1) as i16);
        }
        self.exit(XDP_PASS);
        self.code
    }
}
