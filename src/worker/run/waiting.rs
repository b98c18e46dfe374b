//! Shows the place of a request in the queue.

use std::time::Duration;

use portwarden_proto::v1;
use tokio::time::Instant;

/// Longest delay of the line that shows a changed place in the queue.
const REPORT_INTERVAL_MAX: Duration = Duration::from_secs(600);
/// Minimum time until the next line for the same position. The reason contains the ages of the
/// holders, so it changes all the time.
const SAME_POSITION_INTERVAL: Duration = Duration::from_secs(60);

/// Returns a function that takes each place of a request in the queue, and passes some of them to
/// `show` as text. The lines become rarer as the wait gets longer.
pub fn report_places(mut show: impl FnMut(&str)) -> impl FnMut(&v1::WaitingRequest) {
    let mut first_at = None;
    let mut last: Option<Line> = None;
    move |place| {
        let line = Line { text: place.to_string(), position: place.position, at: Instant::now() };
        let first_at = *first_at.get_or_insert(line.at);
        if last.as_ref().is_none_or(|last| line.may_follow(last, first_at)) {
            show(&line.text);
            last = Some(line);
        }
    }
}

struct Line {
    text: String,
    position: u64,
    at: Instant,
}

impl Line {
    fn may_follow(&self, last: &Line, first_at: Instant) -> bool {
        let mut interval = (last.at - first_at).min(REPORT_INTERVAL_MAX);
        if self.position == last.position {
            interval = interval.max(SAME_POSITION_INTERVAL);
        }
        self.text != last.text && self.at >= last.at + interval
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn changes_of_the_place_are_shown_at_doubling_intervals() {
        let (began, mut shown_at) = (Instant::now(), Vec::new());
        let mut report = report_places(|_| shown_at.push(began.elapsed().as_secs()));
        for seconds in (0..400).step_by(5) {
            let position = 1 + seconds.min(10);
            let reason = format!("held by a for {} s", seconds.min(140));
            let place = v1::WaitingRequest { position, reason, ..Default::default() };
            report(&place);
            tokio::time::advance(Duration::from_secs(5)).await;
        }
        drop(report);
        assert_eq!(shown_at, [0, 5, 10, 70, 140]);
    }
}
