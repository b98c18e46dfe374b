//! The tests of this crate that need root. The modules are private, so this target compiles them
//! itself.

#[path = "../bpf.rs"]
#[expect(dead_code, reason = "only the loading of a program is tested here")]
mod bpf;
#[path = "../error.rs"]
#[expect(dead_code, reason = "`bpf` needs only a part")]
mod error;

use self::bpf::{Hook, Instruction, Program};

#[test]
fn refused_program_has_the_log_of_the_verifier() {
    // The program exits without a result.
    let exit = Instruction { opcode: 0x95, registers: 0, offset: 0, immediate: 0 };
    let error = Program::load(Hook::Device, &[exit]).err().unwrap().to_string();
    assert!(error.contains("R0 !read_ok"), "{error}");
}
