//! Tests of the wording. Other tests recognise a problem by its variant or its kind.

use portwarden_table::make;

use super::*;

fn lost_worker() -> LostWorker {
    LostWorker { name: make::worker("gpu3"), allocations: 2, lost_for: Duration::from_secs(200) }
}

fn unreachable(worker: Option<LostWorker>, removals: Vec<Removal>) -> Problem {
    Problem::MemberUnreachable(Box::new(UnreachableMember {
        member: 3,
        peer: "host3:7701".into(),
        silent_for: Duration::from_secs(5),
        why: "no response".into(),
        not_replaced: None,
        worker,
        removals,
    }))
}

fn plain_text(problem: Problem) -> String {
    v1::Problem::from(problem).to_string()
}

#[test]
fn dead_machine_has_its_longest_age_and_its_commands_after_their_condition() {
    let removals = vec![Removal::Member(3), Removal::Worker(make::worker("gpu3"))];
    assert_eq!(
        plain_text(unreachable(Some(lost_worker()), removals)),
        "member 3 at host3:7701 is unreachable (for at least 3 min: no response), and its worker \
         gpu3 is LOST with 2 allocations. Start the node, or check its machine and the network. \
         Only if the machine is off and will not return, run `portwarden member remove 3` and \
         `portwarden worker remove gpu3 --force`."
    );
    assert!(!plain_text(unreachable(None, Vec::new())).contains("remove"));
}

#[test]
fn member_that_is_cut_off_from_a_leader_is_not_advised_to_recover() {
    let (reached, sign) = (Reached { live: 2, voters: 5 }, SignOfLeader::Leads { leader: 2 });
    assert_eq!(
        plain_text(Problem::CutOff { own: 1, reached: Some(reached), sign }),
        "member 1 reaches only 2 of 5 voters, but member 2 reports that it leads a majority. The \
         cluster may still serve, so check the links of member 1."
    );
}

#[test]
fn long_list_of_links_is_cut_off() {
    let link = |target| BlockedLink { caller: 1, target, peer: "p".into(), why: "why".into() };
    let text = v1::Problem::from(Problem::LinksBlocked((2..10).map(link).collect())).text;
    assert!(text.ends_with("; member 1 cannot call member 7 at p (why); and 2 more"), "{text}");
}

/// That console chooses its advice by these words. `^` stands for the beginning of the text.
#[test]
fn texts_keep_the_words_that_the_console_of_0_7_0_searches() {
    let w = || make::worker("w");
    let a = || make::instance("a");
    let holder = Holder { name: a(), owner: "ann".into(), worker: w() };
    let linger =
        |count| Problem::AllocationsLinger { count, holder: holder.clone(), reason: "r".into() };
    let quarantined =
        |count| Problem::GpusQuarantined { count, worker: w(), gpu: 0, reason: "r".into() };
    let process = "process 7".into();

    for (problem, words) in [
        (Problem::WorkerLost { worker: lost_worker(), removal: None }, " is LOST"),
        (Problem::ManyWorkersLost { count: 9 }, " are LOST"),
        (unreachable(None, Vec::new()), " is unreachable"),
        (
            Problem::CertificatesRefused { refused: Vec::new(), silent_holder: None },
            "^new connections fail",
        ),
        (
            Problem::ForeignProcess { worker: w(), gpu: 0, holder: a(), process },
            "^foreign process ",
        ),
        (Problem::AgentCannotObserve { worker: w(), what: "x".into() }, "^the agent of worker "),
        (linger(1), " is LINGERING"),
        (linger(2), " are LINGERING"),
        (quarantined(1), "^GPU 0 of worker"),
        (quarantined(2), "^2 GPUs are quarantined"),
        (Problem::NoQuorum { own: 1, reached: Reached { live: 1, voters: 3 } }, "^no quorum"),
        (Problem::NoLeader, "^no leader"),
        (Problem::MemberLags { member: 1, entries: 300 }, " entries behind"),
        (Problem::WorkersUnverified { count: 1, worker: w() }, " is UNVERIFIED"),
        (Problem::WorkersUnverified { count: 2, worker: w() }, " are UNVERIFIED"),
        (Problem::DiskLow(LowDisk { member: 1, peer: "p".into(), free_bytes: 0 }), "disk space"),
        (Problem::AllocationsRefused { low: Vec::new(), why: "x".into() }, "disk nearly full"),
        (Problem::RangesFull { count: 1, worker: w(), range: "r".into() }, "^range "),
        (Problem::RangesNearlyFull { count: 2, worker: w(), range: "r".into() }, "^2 ranges"),
        (Problem::RequestWaits { request: a(), waited: Duration::ZERO }, " in the queue for "),
        (Problem::PortsTaken { count: 1, worker: w() }, "^drift"),
    ] {
        let text = format!("^{}", plain_text(problem));
        assert!(text.contains(words), "{text} lacks {words:?}");
    }
}
