//! Parsers for the values of flags. Configuration files use the same syntax and the same parsers.
//! This module includes those of the settings of a node.
//!
//! An error is the end of a sentence that the caller begins, such as
//! `invalid value '0' for '--port <PORT>':`. So it starts with "must be", and names the limits:
//! `must be 1 to 65535`.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::ops::RangeInclusive;
use std::time::Duration;

use clap::builder::{PossibleValuesParser, RangedU64ValueParser, TypedValueParser};
use clap::error::ErrorKind;
use itertools::Itertools as _;
use portwarden_client::TOKEN_PREFIX;
pub use portwarden_daemon::parse::*;
use portwarden_identity::Role;
pub use portwarden_loadgen::workload::up_to;
pub use portwarden_proto::ms;
use portwarden_proto::v1::{self, port_request::Ports};
use portwarden_table::{
    InstanceName, LabelKey, LabelValue, Link, Port, PortName, RangeName, Selector, limits,
};

use crate::error::usage;

/// The longest time that a command can be told to wait.
const WAIT_MAX: Duration = DAY.saturating_mul(365);

/// Parses an optional field of an input file with the parser of its flag. A missing field has the
/// default value.
pub fn field<T: Default>(
    name: &str,
    text: Option<String>,
    parse: fn(&str) -> Result<T, String>,
) -> Result<T, String> {
    text.map_or(Ok(T::default()), |text| {
        parse(&text).map_err(|why| format!("{name}: {text:?} {why}"))
    })
}

/// Converts the items of a list in an input file. An error begins with the path of its item, such
/// as `ports[2]`.
pub fn each<I, T>(
    name: &str,
    items: Vec<I>,
    convert: impl Fn(I) -> Result<T, String>,
) -> Result<Vec<T>, String> {
    let convert = |(at, item)| convert(item).map_err(|why| format!("{name}[{at}]{why}"));
    items.into_iter().enumerate().map(convert).collect()
}

pub fn selector(text: &str) -> Result<String, String> {
    Selector::parse(text).map(|_| text.to_string()).map_err(limit)
}

pub fn timeout(text: &str) -> Result<Duration, String> {
    duration_in(Duration::from_millis(1)..=WAIT_MAX, "1ms to 365d", text)
}

pub fn wait(text: &str) -> Result<Duration, String> {
    duration_in(Duration::ZERO..=WAIT_MAX, "0s to 365d", text)
}

/// Parses a duration of up to a day, which may be zero.
pub fn duration_or_zero(text: &str) -> Result<Duration, String> {
    duration_in(Duration::ZERO..=DAY, "0s to 24h", text)
}

/// Parses a time limit, such as `4h` or Slurm's `4:00:00`.
pub fn time(text: &str) -> Result<Duration, String> {
    let [least, most] = [limits::SPAN_MIN_MS, limits::TIME_MAX_MS].map(Duration::from_millis);
    duration_in(least..=most, "1s to 3650d", &with_units(text).unwrap_or_else(|| text.into()))
        .map_err(|why| format!("{why}, or [DAYS-]H:MM:SS"))
}

/// Converts `1-12:30:00` to `1d 12h 30m 0s`. It refuses `4:30`, which means minutes to Slurm, and
/// hours to most people.
fn with_units(text: &str) -> Option<String> {
    let (days, clock) = text.split_once('-').unwrap_or(("0", text));
    let numbers = [days].into_iter().chain(clock.split(':')).map(|part| part.parse::<u32>().ok());
    let [days, hours, minutes, seconds] = numbers.collect_array()?;
    let [minutes, seconds] = [minutes, seconds].map(|number| number.filter(|number| *number < 60));
    Some(format!("{}d {}h {}m {}s", days?, hours?, minutes?, seconds?))
}

/// Parses a time in a quota, in which 0 means no limit.
pub fn time_or_none(text: &str) -> Result<Duration, String> {
    match text {
        "none" | "0" | "0s" => Ok(Duration::ZERO),
        _ => time(text).map_err(|why| format!("{why}, or `none`")),
    }
}

pub fn priority(text: &str) -> Result<i32, String> {
    let most = limits::PRIORITY_MAX;
    let priority = text.parse().ok().filter(|priority| (-most..=most).contains(priority));
    priority.ok_or_else(|| format!("must be -{most} to {most}"))
}

/// A number without a unit means bytes, but is only accepted from this size on: see [`memory`].
const BARE_MIN: u64 = 1 << 20;

/// Parses an amount of GPU memory in bytes.
///
/// `--gpu-memory 8` is probably a mistake for `8GiB`. If it meant 8 bytes, any number of instances
/// would fit on the GPU, and run out of memory. So a small number needs a unit.
pub fn memory(text: &str) -> Result<u64, String> {
    memory_up_to(limits::GPU_MEMORY_MAX_BYTES, "16 TiB", text)
}

/// Parses an amount of host memory.
pub fn host_memory(text: &str) -> Result<u64, String> {
    memory_up_to(limits::MEMORY_MAX_BYTES as u64, "1 PiB", text)
}

fn memory_up_to(max: u64, shown: &str, text: &str) -> Result<u64, String> {
    let form = format!("must be 1 to {max} bytes ({shown}), such as 8GiB or 24000MB");
    match size_or(&form, text)? {
        1..BARE_MIN if text.trim().parse::<f64>().is_ok() => {
            Err(format!("would be {text} bytes: add a unit, such as {text}GiB or {text}B"))
        }
        bytes if (1..=max).contains(&bytes) => Ok(bytes),
        _ => Err(form),
    }
}

pub fn port(text: &str) -> Result<u32, String> {
    let number = text.parse::<u64>().ok().and_then(|n| Port::new("port", n).ok());
    number.map(|port| port.get().into()).ok_or_else(|| "must be 1 to 65535".into())
}

/// Splits `[NAME=]VALUE`. A missing name is empty.
fn split_port_name(text: &str) -> Result<(String, &str), String> {
    match text.split_once('=') {
        Some((port, value)) => Ok((name::<PortName>(port)?, value)),
        None => Ok((String::new(), text)),
    }
}

/// Parses the value of `--port`: `40001`, `http=40001` or `http=any`.
pub fn named_port(text: &str) -> Result<v1::PortRequest, String> {
    let (name, number) = split_port_name(text)?;
    let ports = match number {
        "any" if !name.is_empty() => Ports::Count(1),
        _ => Ports::Specific(port(number).map_err(|e| format!("the port {e}, or NAME=any"))?),
    };
    Ok(v1::PortRequest { name, ports: Some(ports), ..Default::default() })
}

/// Parses the value of `--contiguous`: `10` or `rpc=10`.
pub fn named_count(text: &str) -> Result<v1::PortRequest, String> {
    let (name, count) = split_port_name(text)?;
    let count =
        count.parse().ok().filter(|count| (1..=limits::PORTS_PER_CLAIM_MAX).contains(count));
    let limit = || format!("must be 1 to {}, or NAME=N", limits::PORTS_PER_CLAIM_MAX);
    let ports = Some(Ports::Contiguous(count.ok_or_else(limit)?));
    Ok(v1::PortRequest { name, ports, ..Default::default() })
}

/// Contiguous ports, or a single one.
pub type PortSpan = RangeInclusive<u32>;

/// Splits `FIRST-LAST`. A single value is both. Word processors and chat programs replace the
/// hyphen with a dash that looks the same in a terminal.
fn split_span(text: &str) -> Result<(&str, &str), String> {
    match text.chars().find(|c| matches!(c, '\u{2010}'..='\u{2015}' | '\u{2212}')) {
        Some(dash) => Err(format!(
            "has the typographic dash U+{:04X}: type a hyphen, as in {}",
            u32::from(dash),
            text.replace(dash, "-")
        )),
        None => Ok(text.split_once('-').unwrap_or((text, text))),
    }
}

/// Parses `40001-40009` or `40001`.
pub fn port_span(text: &str) -> Result<PortSpan, String> {
    let (first, last) = split_span(text)?;
    let (first, last) = (port(first)?, port(last)?);
    if first > last {
        return Err(format!("must be ascending: {first} is greater than {last}"));
    }
    Ok(first..=last)
}

/// Returns all ports of the spans, in ascending order and without duplicates.
pub fn expand(spans: &[PortSpan]) -> Vec<u32> {
    spans.iter().cloned().flatten().collect::<BTreeSet<_>>().into_iter().collect()
}

/// Parses a port range of a worker, such as `service=40000-40063`.
pub fn range(text: &str) -> Result<v1::PortRange, String> {
    let (name, ports) =
        text.split_once('=').ok_or("must be name=first-last, such as service=40000-40063")?;
    let name = self::name::<RangeName>(name)?;
    let (first, last) = port_span(ports)?.into_inner();
    Ok(v1::PortRange { name, first, last })
}

// The flags with which the owner of an allocation identifies it.
#[derive(Debug, clap::Args)]
pub struct Holder {
    /// Name of the instance
    #[arg(value_parser = name::<InstanceName>)]
    pub name: String,
    /// Fencing token of the allocation, from `allocate`
    #[arg(long, allow_negative_numbers = true, value_parser = FencingToken)]
    pub token: u64,
    /// Fail if the allocation has another version; 0: accept any version
    #[arg(long, default_value_t = 0)]
    pub version: u64,
}

/// Parses the fencing token of an allocation.
///
/// clap repeats an invalid value in its error. An access token is a secret, so it gets an error
/// without the value.
#[derive(Debug, Clone, Copy)]
pub struct FencingToken;

impl TypedValueParser for FencingToken {
    type Value = u64;

    fn parse_ref(
        &self,
        command: &clap::Command,
        arg: Option<&clap::Arg>,
        value: &OsStr,
    ) -> Result<u64, clap::Error> {
        if value.as_encoded_bytes().starts_with(TOKEN_PREFIX.as_bytes()) {
            let text = "--token expects the number from `portwarden get`; an access token belongs \
                        into a file for --token-file";
            return Err(command.clone().error(ErrorKind::ValueValidation, text));
        }
        RangedU64ValueParser::<u64>::new().parse_ref(command, arg, value)
    }
}

/// Parses a keyword into the value at the same position, for a type that is no `ValueEnum`.
pub fn choice<T: Clone + Send + Sync + 'static, const N: usize>(
    names: [&'static str; N],
    values: [T; N],
) -> impl TypedValueParser<Value = T> {
    PossibleValuesParser::new(names).map(move |given| {
        let at = names.iter().position(|name| name.eq_ignore_ascii_case(&given));
        values[at.expect("clap has checked the keyword")].clone()
    })
}

/// Makes `--ports -1` and `--memory -1GiB` invalid values of their flags. By default, clap reports
/// the unknown flag `-1`.
pub fn with_negative_numbers(flag: clap::Arg) -> clap::Arg {
    let has_value = flag.get_action().takes_values();
    let is_size = flag.get_value_names().is_some_and(|names| names == ["SIZE"]);
    flag.allow_negative_numbers(has_value).allow_hyphen_values(is_size)
}

pub fn gpu_index(text: &str) -> Result<u32, String> {
    let index = text.parse().ok().filter(|index| *index <= limits::GPU_INDEX_MAX);
    index.ok_or_else(|| format!("must be 0 to {}", limits::GPU_INDEX_MAX))
}

/// Parses the id of a lease or a member. 0 is not a valid id.
pub fn id() -> RangedU64ValueParser<u64> {
    clap::value_parser!(u64).range(1..)
}

pub fn label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("must be key=value")?;
    Ok((name::<LabelKey>(key)?, name::<LabelValue>(value)?))
}

/// Collects the values of `--label`, and rejects duplicate keys.
pub fn labels(given: Vec<(String, String)>) -> anyhow::Result<BTreeMap<String, String>> {
    match given.iter().duplicates_by(|(key, _)| key).next() {
        Some((key, _)) => Err(usage(format!("--label {key} is given twice"))),
        None => Ok(given.into_iter().collect()),
    }
}

/// Parses the name of a certificate. It is also the name of a file, and `ca` is the name of the
/// CA's files.
pub fn certificate_name(text: &str) -> Result<String, String> {
    match text {
        "" | "ca" => Err("must be 1 to 63 characters, and not \"ca\"".into()),
        text if text.len() > 63 || text.contains(['/', ':']) => {
            Err("must be at most 63 characters, without / and :".into())
        }
        text => name::<LabelValue>(text),
    }
}

/// Parses the role of a client.
pub fn role(text: &str) -> Result<Role, String> {
    let role = Role::from_name(text).filter(|role| role.is_for_clients());
    role.ok_or_else(|| "must be reader, scheduler, agent, operator or admin".into())
}

/// The value of `--gpu` for a worker: `memory=24GiB[,model=M][,uuid=U][,index=I][,vendor=V]`.
#[derive(Debug, Clone)]
pub struct GpuFlag {
    /// Without an index, the GPU gets the lowest unused one.
    pub index: Option<u32>,
    pub spec: v1::GpuSpec,
}

pub fn gpu(text: &str) -> Result<GpuFlag, String> {
    let mut index = None;
    let mut spec = v1::GpuSpec::default();
    let mut given = BTreeSet::new();
    for part in text.split(',') {
        let (key, value) = part
            .split_once('=')
            .ok_or_else(|| format!("{part:?} must be key=value, such as memory=24GiB"))?;
        if !given.insert(key) {
            return Err(format!("{key:?} is given twice"));
        }

        match key {
            "memory" => spec.memory_bytes = memory(value).map_err(|e| format!("memory {e}"))?,
            "model" => spec.model = value.into(),
            "uuid" => spec.uuid = value.into(),
            "vendor" => spec.vendor = value.into(),
            "index" => index = Some(gpu_index(value).map_err(|e| format!("index {e}"))?),
            _ => return Err(format!("{key:?} must be one of memory, model, uuid, index, vendor")),
        }
    }

    if spec.memory_bytes == 0 {
        return Err("memory must be given, such as memory=24GiB".into());
    }
    Ok(GpuFlag { index, spec })
}

/// The same link between all pairs of some GPUs.
pub type LinkedGpus = Vec<v1::GpuLink>;

/// Parses `NV12=0,2` or `PHB=0-3`.
pub fn linked_gpus(text: &str) -> Result<LinkedGpus, String> {
    let form = || {
        format!(
            "must be LINK=GPUS with two or more indexes from 0 to {}, such as NV12=0,2 or PHB=0-3",
            limits::GPU_INDEX_MAX
        )
    };
    let (link, spans) = text.split_once('=').ok_or_else(form)?;

    let index = |text| gpu_index(text).map_err(|_| form());
    let mut gpus = BTreeSet::new();
    for span in spans.split(',') {
        let (first, last) = split_span(span)?;
        let (first, last) = (index(first)?, index(last)?);
        if first > last {
            return Err(form());
        }
        gpus.extend(first..=last);
    }
    if gpus.len() < 2 {
        return Err(form());
    }

    let link = link.parse::<Link>().map_err(limit)?;
    let pairs = gpus.into_iter().array_combinations();
    Ok(pairs.map(|[a, b]| v1::GpuLink { a, b, link: link.to_string() }).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_has_units_or_hours_minutes_and_seconds() {
        for (clock, units) in [("4:00:00", "4h"), ("72:00:09", "3d 9s"), ("1-02:30:00", "1590m")] {
            assert_eq!(time(clock).unwrap(), time(units).unwrap());
        }
        for invalid in ["4:30", "30", "0:00:00", "1:60:00", "1:0:0:0", "-1:00:00", "3651-0:00:00"] {
            assert!(time(invalid).unwrap_err().contains("H:MM:SS"), "{invalid}");
        }
    }

    #[test]
    fn size_with_an_ambiguous_unit_is_refused() {
        for parse in [memory, host_memory, size] {
            assert_eq!([parse("8Gi"), parse("8 GiB")], [Ok(8 << 30), Ok(8 << 30)]);
            assert_eq!(parse("8GB"), Ok(8_000_000_000));
            assert!(parse("8g").unwrap_err().contains("write 8GiB for powers of 1024, or 8GB"));
            assert!(parse("512M").unwrap_err().contains("ambiguous"));
        }
        assert!(memory("7.5").unwrap_err().contains("add a unit, such as 7.5GiB"));
    }

    #[test]
    fn printed_size_is_read_back() {
        for (given, printed) in [
            ("8GiB", "8 GiB"),
            ("1536MiB", "1.5 GiB"),
            ("1.1GiB", "1.1 GiB"),
            ("8GB", "8 GB"),
            ("24564MiB", "24564 MiB"),
            ("7.25GiB", "7424 MiB"),
            ("1234MB", "1234 MB"),
            ("9B", "9 B"),
        ] {
            assert_eq!(crate::output::bytes(memory(given).unwrap()), printed);
            assert_eq!(memory(printed), memory(given));
        }
        assert_eq!(crate::output::bytes((24 << 30) - 1), "23.9 GiB", "a request for it fits");
    }

    #[test]
    fn typographic_dash_is_named() {
        let error = range("service=40000\u{2013}40063").unwrap_err();
        assert_eq!(error, "has the typographic dash U+2013: type a hyphen, as in 40000-40063");
        assert!(linked_gpus("PHB=0\u{2014}3").unwrap_err().contains("U+2014"));
    }

    #[test]
    fn duplicate_gpu_keys_are_rejected() {
        let error = gpu("memory=1GiB,memory=2GiB").unwrap_err();
        assert_eq!(error, "\"memory\" is given twice");
    }

    #[test]
    fn duplicate_labels_are_rejected() {
        let label = |text: &str| label(text).unwrap();
        let given = vec![label("zone=a"), label("model=m"), label("zone=b")];
        let error = labels(given).unwrap_err().to_string();
        assert!(error.contains("--label zone is given twice"), "{error}");
    }
}
