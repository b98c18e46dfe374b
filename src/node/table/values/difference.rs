//! The ways in which a request can differ from an earlier one with the same name.

/// The reason why a request is no retry of the one that has its name. Clients receive it as
/// `NameTaken.Difference`, whose values errors.proto describes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "snake_case")]
pub enum Difference {
    Uid,
    Owner,
    Slot,
    Placement,
    Ports,
    Gpus,
    Cpus,
    Memory,
    Lease,
    ConfirmWithin,
    Bound,
    Labels,
    Adopt,
    Gang,
    Preemptible,
    Wait,
}
