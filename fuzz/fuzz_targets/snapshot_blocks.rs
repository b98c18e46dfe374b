#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| portwarden_fuzzing::snapshot_blocks(bytes));
