//! Assembles the BPF programs. Each one is a list of checks, of which the first that applies
//! decides:
//!
//! | check | `open` | `bind` | `connect`, `sendto` |
//! |---|---|---|---|
//! | the socket is in another network namespace | | allow | allow |
//! | the resource is not managed (not private, for a connection) | allow | allow | allow |
//! | the destination is not this machine | | | allow |
//! | the cgroup is a job with a right | allow | allow | allow |
//! | the cgroup is another job | `EPERM` | | |
//! | a holder shares its right with the cgroup | allow | allow | allow |
//! | the user is root, or has a right | allow | allow | allow |
//! | otherwise | `EPERM` | `EADDRINUSE` | `EPERM` |
//!
//! A program builds the key of a [`Rule`](crate::rule::Rule) on its stack, and looks it up. RFC
//! 9669 defines the instructions.

use std::os::fd::AsRawFd as _;

use crate::bpf::{Hook, Instruction, Key, Set};
use crate::rule::{KIND, Kind, RESOURCE, Resource, SUBJECT};

// A helper takes its arguments in R1 and R2, and returns its result in R0. It preserves the other
// registers below.
const R0: u8 = 0;
const R1: u8 = 1;
const R2: u8 = 2;
const CONTEXT: u8 = 6;
/// This register has the [`Resource`] of the operation.
const TARGET: u8 = 7;
const STACK: u8 = 10;
/// The offset of the key from the end of the stack.
const KEY: i16 = -(size_of::<Key>() as i16);

const ALLOW: i32 = 1;
const DENY: i32 = 0;

/// An operation takes an immediate operand, unless its name ends with `Register`.
enum Op {
    Add = 0x07,
    And = 0x57,
    Xor = 0xa7,
    ShiftLeft = 0x67,
    Move = 0xb7,
    Move64 = 0x18,
    MoveRegister = 0xbf,
    Move32Register = 0xbc,
    OrRegister = 0x4f,
    XorRegister = 0xaf,
    Load32Register = 0x61,
    Store32 = 0x62,
    Store32Register = 0x63,
    Store64Register = 0x7b,
    SkipIfEqual = 0x15,
    SkipIfNotEqual = 0x55,
    Call = 0x85,
    Exit = 0x95,
}

/// The functions of bpf-helpers(7).
enum Helper {
    MapLookup = 1,
    UidAndGid = 15,
    CgroupId = 80,
    NetnsCookie = 122,
    SetRetval = 187,
}

/// `namespace` is the cookie of the network namespace whose ports are enforced.
pub fn assemble(hook: Hook, rules: &Set, namespace: u64) -> Vec<Instruction> {
    let mut program = Assembler { code: Vec::new(), map_fd: rules.0.as_raw_fd() };
    program.register(Op::MoveRegister, CONTEXT, R1);
    match hook {
        Hook::Device => program.read_device(),
        _ => program.read_port(namespace),
    }

    // A resource that is not enforced is open to all.
    let is_bind = matches!(hook, Hook::Bind4 | Hook::Bind6);
    if hook == Hook::Device || is_bind {
        program.allow_unless(Kind::Managed);
    } else {
        program.allow_unless(Kind::Private);
        program.allow_remote(matches!(hook, Hook::Connect4 | Hook::Send4));
    }

    // The caller needs a right through its cgroup or its user.
    program.exit_if_cgroup(Kind::Cgroup, ALLOW);
    if hook == Hook::Device {
        program.exit_if_cgroup(Kind::Job, DENY);
    }
    program.exit_if_cgroup(Kind::Shared, ALLOW);
    program.allow_user();

    if is_bind {
        program.immediate(Op::Move, R1, -libc::EADDRINUSE);
        program.call(Helper::SetRetval);
    }
    program.exit(DENY);
    program.code
}

struct Assembler {
    code: Vec<Instruction>,
    map_fd: i32,
}

/// The checks.
impl Assembler {
    /// Reads `struct bpf_cgroup_dev_ctx`. Block devices are allowed, and so is `mknod`, which
    /// container runtimes need.
    fn read_device(&mut self) {
        let (access_type, major, minor) = (0, 4, 8);
        let character_device = 2;
        let read_or_write = 6 << 16;
        for mask in [character_device, read_or_write] {
            self.load(R0, access_type);
            self.immediate(Op::And, R0, mask);
            self.exit_if_zero(ALLOW);
        }
        self.load(TARGET, major);
        self.immediate(Op::ShiftLeft, TARGET, Resource::MINOR_BITS);
        self.load(R0, minor);
        self.register(Op::OrRegister, TARGET, R0);
        self.immediate(Op::Xor, TARGET, -1);
    }

    /// Reads `struct bpf_sock_addr`. Sockets of other network namespaces are allowed.
    fn read_port(&mut self, namespace: u64) {
        let user_port = 24;
        self.call(Helper::NetnsCookie);
        self.move_wide(R1, 0, namespace);
        self.register(Op::XorRegister, R0, R1);
        self.exit_unless_zero(ALLOW);
        self.load(TARGET, user_port);
    }

    fn allow_unless(&mut self, kind: Kind) {
        self.begin_key(kind);
        self.look_up();
        self.exit_if_zero(ALLOW);
    }

    fn exit_if_cgroup(&mut self, kind: Kind, verdict: i32) {
        self.begin_key(kind);
        self.call(Helper::CgroupId);
        self.push(Op::Store64Register, STACK, R0, KEY + SUBJECT, 0);
        self.look_up();
        self.exit_unless_zero(verdict);
    }

    fn allow_user(&mut self) {
        self.begin_key(Kind::User);
        self.call(Helper::UidAndGid);
        self.register(Op::Move32Register, R0, R0);
        self.exit_if_zero(ALLOW);
        self.store(SUBJECT, R0);
        self.look_up();
        self.exit_unless_zero(ALLOW);
    }

    /// Allows a destination that is no local address. All of 127.0.0.0/8 is looked up as 127.0.0.0.
    fn allow_remote(&mut self, is_ipv4: bool) {
        let (user_ip4, user_ip6) = (4, 8);
        let word = i32::from_ne_bytes;
        self.begin_key(Kind::Local);
        if is_ipv4 {
            self.push(Op::Store32, STACK, 0, KEY + SUBJECT + 8, word([0, 0, 255, 255]));
            self.load(R0, user_ip4);
            self.store(SUBJECT + 12, R0);
        } else {
            for offset in [0, 4, 8, 12] {
                self.load(R0, user_ip6 + offset);
                self.store(SUBJECT + offset, R0);
            }
        }
        self.immediate(Op::And, R0, word([255, 0, 0, 0]));
        self.push(Op::SkipIfNotEqual, R0, 0, 1, word([127, 0, 0, 0]));
        self.store(SUBJECT + 12, R0);
        self.look_up();
        self.exit_if_zero(ALLOW);
    }
}

/// The instructions.
impl Assembler {
    /// Writes a key without its subject.
    fn begin_key(&mut self, kind: Kind) {
        for offset in (KEY..0).step_by(4) {
            self.push(Op::Store32, STACK, 0, offset, 0);
        }
        if !matches!(kind, Kind::Job | Kind::Local) {
            self.store(RESOURCE, TARGET);
        }
        self.push(Op::Store32, STACK, 0, KEY + KIND, kind as i32);
    }

    /// Sets R0 to 0 unless the map has the key.
    fn look_up(&mut self) {
        const IS_MAP_FD: u8 = 1;
        self.move_wide(R1, IS_MAP_FD, self.map_fd as u64);
        self.register(Op::MoveRegister, R2, STACK);
        self.immediate(Op::Add, R2, KEY.into());
        self.call(Helper::MapLookup);
    }

    fn exit_if_zero(&mut self, verdict: i32) {
        self.push(Op::SkipIfNotEqual, R0, 0, 2, 0);
        self.exit(verdict);
    }

    fn exit_unless_zero(&mut self, verdict: i32) {
        self.push(Op::SkipIfEqual, R0, 0, 2, 0);
        self.exit(verdict);
    }

    fn exit(&mut self, verdict: i32) {
        self.immediate(Op::Move, R0, verdict);
        self.immediate(Op::Exit, 0, 0);
    }

    fn call(&mut self, helper: Helper) {
        self.immediate(Op::Call, 0, helper as i32);
    }

    fn load(&mut self, to: u8, context_field: i16) {
        self.push(Op::Load32Register, to, CONTEXT, context_field, 0);
    }

    fn store(&mut self, key_field: i16, from: u8) {
        self.push(Op::Store32Register, STACK, from, KEY + key_field, 0);
    }

    /// An operand of 64 bits continues in a second instruction.
    fn move_wide(&mut self, to: u8, subtype: u8, value: u64) {
        self.push(Op::Move64, to, subtype, 0, value as i32);
        let immediate = (value >> 32) as i32;
        self.code.push(Instruction { opcode: 0, registers: 0, offset: 0, immediate });
    }

    fn immediate(&mut self, op: Op, to: u8, value: i32) {
        self.push(op, to, 0, 0, value);
    }

    fn register(&mut self, op: Op, to: u8, from: u8) {
        self.push(op, to, from, 0, 0);
    }

    fn push(&mut self, op: Op, to: u8, from: u8, offset: i16, immediate: i32) {
        let registers = if cfg!(target_endian = "big") { to << 4 | from } else { from << 4 | to };
        self.code.push(Instruction { opcode: op as u8, registers, offset, immediate });
    }
}
