#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| portwarden_fuzzing::command_lines(bytes));
