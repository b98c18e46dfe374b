//! Sets `cfg(planted)` if the environment variable `PORTWARDEN_PLANTABLE` is set. Each crate with a planted bug uses
//! this build script.

fn main() {
    println!("cargo:rerun-if-env-changed=PORTWARDEN_PLANTABLE");
    if std::env::var_os("PORTWARDEN_PLANTABLE").is_some() {
        println!("cargo:rustc-cfg=planted");
    }
}
