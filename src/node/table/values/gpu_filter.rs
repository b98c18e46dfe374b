//! The kinds of GPUs that exist, and the kinds that a request accepts.

use std::fmt;

use bincode::{BorrowDecode, Encode};
use itertools::Itertools as _;
use smol_str::SmolStr;

use super::formatting::rounded_size;
use super::invalid::{Invalid, check_count, check_text};
use super::worker_spec::{GpuSpec, WorkerSpec};
use crate::limits::{
    GPU_MEMORY_MAX_BYTES, GPU_MODELS_MAX_BYTES, GPU_MODELS_PER_CLAIM_MAX, GPU_TEXT_MAX_BYTES,
};

/// A GPU is minor if the largest one of its worker has more than this many times its memory.
const MINOR_DIVISOR: u64 = 4;

/// Conditions on the GPUs of a request. The default has none.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, BorrowDecode)]
pub struct GpuFilter {
    /// A GPU must match one of these names, unless there are none. `A100` and `a100-80gb` match
    /// `NVIDIA A100-SXM4-80GB`, and `A10` does not.
    pub models: Vec<String>,
    /// The least usable memory of each GPU, whether it is free or not.
    pub min_memory_bytes: u64,
    /// NVLink must connect the GPUs, directly or through other GPUs of the claim.
    pub linked: bool,
}

impl GpuFilter {
    pub(crate) fn validate(&self) -> Result<(), Invalid> {
        check_count("gpus.models", self.models.len(), GPU_MODELS_PER_CLAIM_MAX)?;
        for (i, name) in self.models.iter().enumerate() {
            let field = format!("gpus.models[{i}]");
            check_text(&field, name, GPU_TEXT_MAX_BYTES)?;
            if words(name).next().is_none() {
                return Err(Invalid::new(field, name, "a name with a letter or a digit"));
            }
        }
        if self.model_bytes() > GPU_MODELS_MAX_BYTES {
            let limit = format!("at most {GPU_MODELS_MAX_BYTES} bytes in all");
            return Err(Invalid::new("gpus.models", self.models.join(","), limit));
        }
        if self.min_memory_bytes > GPU_MEMORY_MAX_BYTES {
            let limit = format!("at most {GPU_MEMORY_MAX_BYTES} bytes (16 TiB)");
            return Err(Invalid::new("gpus.min_memory_bytes", self.min_memory_bytes, limit));
        }
        Ok(())
    }

    /// The total length of the model names. Placement charges its budget in proportion to it.
    pub(crate) fn model_bytes(&self) -> usize {
        self.models.iter().map(String::len).sum()
    }

    /// Whether the filter names a model or a size.
    pub fn names_kinds(&self) -> bool {
        !self.models.is_empty() || self.min_memory_bytes > 0
    }

    /// Whether a GPU of this model and size meets the conditions on a single GPU.
    pub fn accepts(&self, model: &str, memory_bytes: u64) -> bool {
        memory_bytes >= self.min_memory_bytes && (self.models.is_empty() || self.names(model))
    }

    pub(crate) fn names(&self, model: &str) -> bool {
        self.models.iter().any(|name| matches(name, model))
    }

    /// Whether a name means MIG slices of this model, and not the GPU that they are a part of. The
    /// model of a slice is for example `NVIDIA A100-SXM4-40GB MIG 1g.5gb`.
    pub(crate) fn names_slice(&self, model: &str) -> bool {
        let whole = model.split_once(" MIG ").map_or("", |(whole, _)| whole);
        self.models.iter().any(|name| matches(name, model) && !matches(name, whole))
    }
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty())
}

/// Whether the model contains each word of the name, in any case.
///
/// A word must begin and end at a word boundary of the model. A digit after a letter begins a word
/// too, and spaces in between do not count. So `RTX4090` and `RTX 4090` match each other, but `A10`
/// matches neither `A100` nor `A10G`.
fn matches(name: &str, model: &str) -> bool {
    let model = model.as_bytes();
    let is_boundary = |at: usize| match (at.checked_sub(1).map(|at| model[at]), model.get(at)) {
        (Some(left), Some(right)) if right.is_ascii_digit() => !left.is_ascii_digit(),
        (Some(left), Some(right)) => !left.is_ascii_alphanumeric() || !right.is_ascii_alphabetic(),
        _ => true,
    };
    let is_at = |word: &str, start: usize| {
        let mut rest = (start..model.len()).filter(|at| model[*at].is_ascii_alphanumeric());
        let end = word.bytes().try_fold(start, |_, letter| {
            rest.next().filter(|at| model[*at].eq_ignore_ascii_case(&letter)).map(|at| at + 1)
        });
        end.is_some_and(is_boundary)
    };
    words(name).all(|word| (0..model.len()).any(|start| is_boundary(start) && is_at(word, start)))
}

/// The properties of a GPU that decide which requests accept it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct GpuKind {
    pub model: SmolStr,
    pub memory_bytes: u64,
    /// The memory that can be granted in shares.
    pub capacity_bytes: u64,
    /// The GPU is much smaller than others of its worker, as a display card is, or it is a MIG
    /// slice beside whole GPUs. It is granted only to a request that names a model, an index or an
    /// amount of memory.
    pub is_minor: bool,
}

impl fmt::Display for GpuKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let model = if self.model.is_empty() { "unnamed model" } else { &self.model };
        let memory = (self.memory_bytes > 0).then(|| rounded_size(self.memory_bytes));
        let remark = self.is_minor.then(|| "only if requested by model, size or index".into());
        match memory.into_iter().chain(remark).join(", ").as_str() {
            "" => write!(f, "{model}"),
            details => write!(f, "{model} ({details})"),
        }
    }
}

impl GpuSpec {
    pub(crate) fn is_slice(&self) -> bool {
        self.uuid.starts_with("MIG-") || self.model.contains(" MIG ")
    }
}

impl WorkerSpec {
    /// The kind of each GPU, in the order of `gpus`.
    pub(crate) fn gpu_kinds(&self) -> impl Iterator<Item = GpuKind> {
        let largest = self.gpus.iter().map(|gpu| gpu.memory_bytes).max().unwrap_or(0);
        // A size of 0 is unknown, and not small.
        let is_small =
            move |gpu: &GpuSpec| (1..largest).contains(&(gpu.memory_bytes * MINOR_DIVISOR));
        let has_whole = self.gpus.iter().any(|gpu| !gpu.is_slice() && !is_small(gpu));
        self.gpus.iter().map(move |gpu| GpuKind {
            model: SmolStr::new(&gpu.model),
            memory_bytes: gpu.memory_bytes,
            capacity_bytes: self.capacity_bytes(gpu),
            is_minor: is_small(gpu) || has_whole && gpu.is_slice(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn models_match_as_people_write_them() {
        for (model, right, wrong) in [
            (
                "NVIDIA A100-SXM4-80GB",
                "A100,a100,A100-80GB,a100 sxm4,nvidia",
                "A10,A1000,A100-40GB",
            ),
            ("NVIDIA A10G", "A10G", "A10,A100"),
            ("NVIDIA L40S", "l40s", "L4,L40"),
            ("NVIDIA GeForce RTX 4090", "RTX4090,rtx-4090,4090", "409,090,force"),
            ("RTX4090", "RTX 4090,4090", "RTX 409"),
            ("NVIDIA GH200 480GB", "GH200", "H200"),
            ("NVIDIA T400 4GB", "T400", "T4"),
            ("", "", "A100"),
        ] {
            for name in right.split_terminator(',') {
                assert!(matches(name, model), "{name} is {model}");
            }
            for name in wrong.split(',') {
                assert!(!matches(name, model), "{name} is not {model}");
            }
        }
    }
}
