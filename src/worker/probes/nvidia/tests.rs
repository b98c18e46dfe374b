//! Tests of NVIDIA's driver, with the stand-in for its library.

use std::thread;

use super::*;
use crate::stand_in::StandIn;

fn driver(library: &StandIn) -> Nvidia {
    Nvidia::new(Some(library.path().into()), None, ANSWER_TIMEOUT)
}

fn uuids(look: &Look) -> Vec<(u32, &str)> {
    look.gpus.iter().map(|gpu| (gpu.index, gpu.uuid.as_str())).collect()
}

fn sample(driver: &Nvidia) -> Look {
    driver.look().expect("it answers").expect("there is a driver")
}

/// Field failure k8s-device-plugin-414: the driver came up after the plugin, which showed no GPUs
/// until it was restarted.
#[test]
fn a_driver_that_is_loaded_later_is_found() {
    let library = StandIn::without_driver();
    let driver = driver(&library);
    assert_eq!(driver.look(), Ok(None));
    library.shows("gpu GPU-a 24576 1024 77 1000 85\n");
    let look = sample(&driver);
    let [gpu] = look.gpus.as_slice() else { panic!("{look:?}") };
    assert_eq!((gpu.memory_bytes >> 20, gpu.used_bytes >> 20), (24_576, 1_024));
    assert_eq!((gpu.processes[&77], gpu.processes.len()), (1_000 << 20, 2));
    assert_eq!(gpu.utilization_percent, Some(85));
    assert!(gpu.graphics.contains(&77) && !gpu.graphics_only.contains(&77));
    assert_eq!(gpu.graphics_only.len(), 1, "Xorg only renders");
    assert_eq!(
        Nvidia::new(Some("/nowhere/libnvidia-ml.so.1".into()), None, ANSWER_TIMEOUT).look(),
        Ok(None)
    );
}

/// Samples the driver until the condition holds.
fn sample_until(driver: &Nvidia, shown: impl Fn(&Look) -> bool) -> Look {
    loop {
        let look = sample(driver);
        if shown(&look) {
            return look;
        }
        thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn library_that_opens_between_two_samples_is_used() {
    let library = StandIn::new("gpu GPU-a 8 0\n");
    let path = library.path();
    // A second attempt to open the library would find no driver.
    let driver = Nvidia::new(Some("/nowhere/libnvidia-ml.so.1".into()), None, ANSWER_TIMEOUT);
    driver.state.lock().opening.start(move || Library::open(path.as_os_str()));
    let look = sample_until(&driver, |look| look.pending.is_empty());
    assert_eq!(uuids(&look), [(0, "GPU-a")]);
}

/// Field failure pai-4344: one GPU of several did not come up, and the machine counted as having
/// none.
#[test]
fn a_gpu_that_fails_or_hangs_hides_no_other() {
    let library = StandIn::new("gpu GPU-a 8 0\nlost\nhang\ngpu GPU-d 8 0\n");
    let mut driver = driver(&library);
    let look = sample_until(&driver, |look| look.gpus.len() == 2);
    assert_eq!(uuids(&look), [(0, "GPU-a"), (3, "GPU-d")]);
    assert!(look.failed[&1].contains("fell off the bus"), "{look:?}");
    assert_eq!(look.pending, [2].into());
    driver.hang_timeout = Duration::ZERO;
    let given_up = sample_until(&driver, |look| look.failed.len() == 2);
    assert!(given_up.failed[&2].contains("no response"), "{given_up:?}");
    library.shows("gpu GPU-a 8 0\nlost\ngpu GPU-c 8 0\ngpu GPU-d 8 0\n");
    let look = sample_until(&driver, |look| look.gpus.len() == 3);
    assert_eq!(uuids(&look), [(0, "GPU-a"), (2, "GPU-c"), (3, "GPU-d")]);
}

#[test]
fn gpu_in_mig_mode_appears_as_its_slices() {
    let slices = "mig GPU-a\nslice MIG-1 8 0\nslice MIG-2 8 0\ngpu GPU-b 8 0\n";
    let look = sample(&driver(&StandIn::new(slices)));
    assert_eq!(uuids(&look), [(16, "MIG-1"), (17, "MIG-2"), (1, "GPU-b")]);
    let parents: Vec<_> = look.gpus.iter().map(|gpu| gpu.slice_of.as_deref()).collect();
    assert_eq!(parents, [Some("GPU-a"), Some("GPU-a"), None]);
    let utilizations: Vec<_> = look.gpus.iter().map(|gpu| gpu.utilization_percent).collect();
    assert_eq!(utilizations, [None, None, Some(0)]);
}

#[test]
fn gpu_whose_mig_mode_is_unknown_has_failed() {
    let library = StandIn::new("mig GPU-a\nerror mig_mode 999\nslice MIG-1 8 0\ngpu GPU-b 8 0\n");
    let look = sample_until(&driver(&library), |look| look.pending.is_empty());
    assert_eq!(uuids(&look), [(1, "GPU-b")]);
    assert!(look.failed.contains_key(&0), "{look:?}");
}

#[test]
fn library_that_cannot_be_loaded_again_is_an_error() {
    let library = StandIn::new("gpu GPU-a 8 0\n");
    let mut driver = driver(&library);
    sample(&driver);
    (driver.path, driver.state.lock().session) = ("/nowhere/libnvidia-ml.so.1".into(), None);
    assert!(driver.look().is_err());
}

#[test]
fn links_are_read_once_for_each_change_of_the_gpus() {
    let links = |look: &Look| -> Vec<String> {
        look.links.iter().flatten().map(|((a, b), link)| format!("{a}-{b} {link}")).collect()
    };
    let gpus = |last| format!("gpu a 8 0\ngpu b 8 0\ngpu {last} 8 0\n");
    let library = StandIn::new(&(gpus("c") + "nvlink 12 0 2\npcie 30 0 1\npcie 30 0 2\n"));
    let driver = driver(&library);
    let bridged = ["a-b PHB", "a-c NV12", "b-c SYS"];
    assert_eq!(links(&sample_until(&driver, |look| look.links.is_some())), bridged);
    let switches = "switch 6 0\nswitch 6 1\nswitch 4 2\n";
    library.shows(&(gpus("c") + switches));
    assert_eq!(links(&sample(&driver)), bridged);
    library.shows(&(gpus("d") + switches));
    let switched = sample_until(&driver, |look| look.links.is_some() && links(look) != bridged);
    assert_eq!(links(&switched), ["a-b NV6", "a-d NV4", "b-d NV4"]);
}

/// Field failure ray-1480: a tool granted GPUs outside of its own `CUDA_VISIBLE_DEVICES`.
#[test]
fn gpus_outside_cuda_visible_devices_are_hidden() {
    let library = StandIn::new(
        "gpu GPU-aa 8 0\ngpu GPU-bb 8 0\nmig GPU-cc\nslice MIG-1 8 0\nslice MIG-2 8 0\n",
    );
    let driver = |visible| Nvidia::new(Some(library.path().into()), Some(visible), ANSWER_TIMEOUT);
    let hidden = |driver: &Nvidia| {
        Vec::from_iter(sample_until(driver, |look| look.pending.is_empty()).hidden).join(" ")
    };
    for (visible, expected) in [
        ("1,2", "GPU-aa"),
        ("GPU-a, MIG-2", "GPU-bb MIG-1"),
        ("0,-1,1", "GPU-bb MIG-1 MIG-2"),
        ("", "GPU-aa GPU-bb MIG-1 MIG-2"),
    ] {
        assert_eq!(hidden(&driver(visible)), expected, "{visible}");
    }
    let first = driver("0");
    assert_eq!(hidden(&first), "GPU-bb MIG-1 MIG-2");
    library.shows("gpu GPU-bb 8 0\n");
    assert_eq!(hidden(&first), "GPU-bb", "the driver has renumbered the GPUs");
}

fn settled(gpus: &str) -> Look {
    sample_until(&driver(&StandIn::new(gpus)), |look| look.pending.is_empty())
}

#[test]
fn gpu_has_a_fault_exactly_if_the_driver_says_so() {
    for (answers, fault) in [
        ("", None),
        ("value recovery_action 0\nvalue uncorrectable_errors 0", None),
        ("error fields 3\nerror uncorrectable_errors 3\nerror utilization_percent 999", None),
        ("value recovery_action 1", Some("nvidia-smi -r -i 0")),
        ("value recovery_action 2", Some("reboot")),
        ("value recovery_action 4", Some("reset")),
        ("error utilization_percent 16", Some("reset")),
        ("error compute_processes 16", Some("reset")),
        ("value remap_pending 1", Some("repair of its memory")),
        ("value retirement_pending 1", Some("repair of its memory")),
        ("value remap_failure 1", Some("replace the card")),
        ("value uncorrectable_errors 1", Some("uncorrectable")),
    ] {
        let mut look = settled(&format!("gpu GPU-a 8 0\n{answers}\n"));
        let found = look.failed.remove(&0).or_else(|| look.gpus.remove(0).fault);
        assert_eq!(found.is_some(), fault.is_some(), "{answers}: {found:?}");
        assert!(found.unwrap_or_default().contains(fault.unwrap_or_default()), "{answers}");
    }
}

#[test]
fn long_lists_of_processes_are_read_in_both_layouts() {
    let processes: String = (1..=100).map(|pid| format!("process C {pid} {pid}\n")).collect();
    for version in ["535.54.03", "535.104.05"] {
        let look = settled(&format!("driver {version}\ncard GPU-a\n{processes}"));
        let expected = (1..=100).map(|pid| (pid, u64::from(pid) << 20)).collect();
        assert_eq!(look.gpus[0].processes, expected, "{version}");
    }
}

#[test]
fn gpu_without_a_memory_size_has_that_of_the_host() {
    let gpu = settled("card GPU-a\nprocess C 77 500\n").gpus.remove(0);
    assert!(gpu.has_unified_memory && gpu.memory_bytes > 0, "{gpu:?}");
    assert_eq!(gpu.used_bytes, 500 << 20);
}

#[test]
fn slow_gpu_has_only_late_answers() {
    let library = StandIn::new("delay 20\ngpu GPU-a 8 0\n");
    let mut driver = driver(&library);
    sample(&driver);
    driver.answer_timeout = Duration::ZERO;
    let mut look = sample_until(&driver, |look| !look.late.is_empty());
    assert_eq!((uuids(&look), &look.pending), (vec![], &[0].into()));
    look.accept_late(|_| true);
    assert_eq!((uuids(&look), &look.pending), (vec![(0, "GPU-a")], &[].into()));
}

#[test]
fn shutdown_that_hangs_blocks_no_sample() {
    let library = StandIn::new("shutdown hangs\ngpu GPU-a 8 0\n");
    let driver = driver(&library);
    sample_until(&driver, |look| look.links.is_some());
    driver.keep_closed(true);
    assert_eq!(driver.look(), Err(DriverError::Closed));
    library.shows("gpu GPU-a 8 0\n");
    driver.keep_closed(false);
    assert_eq!(uuids(&sample_until(&driver, |look| look.pending.is_empty())), [(0, "GPU-a")]);
}
