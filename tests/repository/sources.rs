//! Reads the files of the repository. Paths are relative to its root.

use std::fs;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

pub fn read(path: &str) -> String {
    fs::read_to_string(format!("{ROOT}/{path}")).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Lists the files in a directory and in its subdirectories.
pub fn files_below(directory: &str) -> Vec<String> {
    let mut files = Vec::new();
    for entry in fs::read_dir(format!("{ROOT}/{directory}")).unwrap() {
        let entry = entry.unwrap();
        let path = format!("{directory}/{}", entry.file_name().display());
        if entry.file_type().unwrap().is_dir() {
            files.extend(files_below(&path));
        } else {
            files.push(path);
        }
    }
    files
}

/// Returns the path below `src` and the text of each Rust file, except for tests and benchmarks.
pub fn product_sources() -> Vec<(String, String)> {
    let is_product = |path: &String| {
        let is_test = path.split(['/', '.']).any(|name| name == "tests" || name == "benches");
        path.ends_with(".rs") && !is_test
    };
    let files = files_below("src").into_iter().filter(is_product);
    files.map(|path| (path["src/".len()..].to_string(), read(&path))).collect()
}
