//! Shows the place of a request in the queue.

use std::time::Duration;

use portwarden_proto::v1;
use tokio::time::Instant;

/// Longest delay of the line that shows a changed position in the queue.
const REPORT_INTERVAL_MAX: Duration = Duration::from_secs(600);

/// Returns a function that takes each place of a request in the queue, and passes some of them to
/// `show` as text. The lines become rarer as the wait gets longer.
pub fn report_places(mut show: impl FnMut(&str)) -> impl FnMut(&v1::WaitingRequest) {
    // The last line without the ages of the holders, the time of the first line, and the earliest
    // time of the next one.
    let mut shown = String::new();
    let mut times = None;
    move |place| {
        let text = place.to_string();
        let now = Instant::now();
        let is_digit = |c: char| c.is_ascii_digit();
        let ageless: String =
            text.split(" for ").map(|part| part.trim_start_matches(is_digit)).collect();
        let (first, next) = times.get_or_insert((now, now));
        if ageless != shown && now >= *next {
            *next = now + (now - *first).min(REPORT_INTERVAL_MAX);
            shown = ageless;
            show(&text);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn changes_of_the_place_are_shown_at_doubling_intervals() {
        let (began, mut shown_at) = (Instant::now(), Vec::new());
        let mut report = report_places(|_| shown_at.push(began.elapsed().as_secs()));
        for seconds in (0..200).step_by(5) {
            let (position, reason) = (1 + seconds.min(50), format!("held by a for {seconds} s"));
            let place = v1::WaitingRequest { position, reason, ..Default::default() };
            report(&place);
            tokio::time::advance(Duration::from_secs(5)).await;
        }
        drop(report);
        assert_eq!(shown_at, [0, 5, 10, 20, 40, 80]);
    }
}
