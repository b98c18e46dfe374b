//! The links between the GPUs of a worker, in the notation of `nvidia-smi topo -m`.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use super::encoding::stored_as;
use super::invalid::{Invalid, check_count};
use crate::limits::{GPU_INDEX_MAX, GPU_LINKS_MAX, NVLINKS_MAX};

/// The connection between two GPUs, from the farthest to the nearest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Link {
    /// PCIe and the interconnect between processor sockets, or unknown.
    #[default]
    Sys,
    /// Several PCIe host bridges of one NUMA node.
    Node,
    /// A single PCIe host bridge.
    Phb,
    /// Several PCIe switches.
    Pxb,
    /// A single PCIe switch.
    Pix,
    /// This many NVLinks, directly or through NVSwitch.
    NvLink(u8),
}

stored_as!(Link, |link| link.to_string(), |text: &str| text.parse());

const PCIE_LEVELS: [(Link, &str); 5] = [
    (Link::Sys, "SYS"),
    (Link::Node, "NODE"),
    (Link::Phb, "PHB"),
    (Link::Pxb, "PXB"),
    (Link::Pix, "PIX"),
];

impl Link {
    /// The position among the PCIe levels, from 0 for `Sys`. For NVLink it is one more than that of
    /// `Pix`.
    pub(crate) fn level(self) -> usize {
        PCIE_LEVELS.partition_point(|(link, _)| *link < self)
    }
}

impl fmt::Display for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Link::NvLink(count) => write!(f, "NV{count}"),
            pcie => f.write_str(PCIE_LEVELS[pcie.level()].1),
        }
    }
}

impl FromStr for Link {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Link, Invalid> {
        let pcie = PCIE_LEVELS.iter().find(|(_, name)| *name == text).map(|(link, _)| *link);
        let count = text.strip_prefix("NV").and_then(|count| count.parse().ok());
        let nvlink = count.filter(|count| (1..=NVLINKS_MAX).contains(count)).map(Link::NvLink);
        pcie.or(nvlink).ok_or_else(|| {
            Invalid::new(
                "link",
                text,
                format!("NV1 to NV{NVLINKS_MAX}, PIX, PXB, PHB, NODE or SYS"),
            )
        })
    }
}

/// The link of each pair of GPUs, by their indexes. Other pairs have [`Link::Sys`].
///
/// An index may belong to no GPU, so that the GPUs and the links of a worker can be changed
/// separately.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct GpuLinks(Arc<BTreeMap<(u32, u32), Link>>);

stored_as!(GpuLinks, |links| Vec::from_iter(links.iter()), |pairs: Vec<_>| GpuLinks::new(pairs));

impl GpuLinks {
    /// Checks the pairs. A pair that is given several times gets the nearest of its links.
    ///
    /// # Errors
    ///
    /// Fails if a pair has the same index twice or an index above [`GPU_INDEX_MAX`], or if more
    /// than [`GPU_LINKS_MAX`] pairs are nearer than [`Link::Sys`].
    pub fn new(pairs: impl IntoIterator<Item = (u32, u32, Link)>) -> Result<GpuLinks, Invalid> {
        let mut links = BTreeMap::new();
        for (a, b, link) in pairs {
            if a == b || a.max(b) > GPU_INDEX_MAX {
                let limit = format!("two different indexes from 0 to {GPU_INDEX_MAX}");
                return Err(Invalid::new("gpu_links", format!("{a},{b}"), limit));
            }
            let nearest = links.entry((a.min(b), a.max(b))).or_default();
            *nearest = link.max(*nearest);
        }

        links.retain(|_, link| *link != Link::Sys);
        check_count("gpu_links", links.len(), GPU_LINKS_MAX)?;
        Ok(GpuLinks(Arc::new(links)))
    }

    /// The pairs in ascending order, each with the lower index first.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (u32, u32, Link)> {
        self.0.iter().map(|((a, b), link)| (*a, *b, *link))
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn between(&self, a: u32, b: u32) -> Link {
        self.0.get(&(a.min(b), a.max(b))).copied().unwrap_or_default()
    }
}
