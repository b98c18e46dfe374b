//! Fencing: a release with a token changes only the allocation that has this token (decision 3),
//! and a takeover raises the token (decision 37).

use portwarden_table::{Authority, Command, Event};

pub fn check(command: &Command, events: &[Event]) -> Result<(), String> {
    use Authority::{Holder, HolderMayRun, HolderSawClosed, HolderSawExit};
    if let (Command::TakeOver { name, token, .. }, [Event::Changed(held), ..]) = (command, events)
        && held.token <= *token
    {
        return Err(format!("fencing: the takeover of {name} has left token {token} valid"));
    }
    let Command::Release { name, authority } = command else { return Ok(()) };
    let (Holder(token)
    | HolderSawClosed(token)
    | HolderMayRun(token)
    | HolderSawExit { token, .. }) = authority
    else {
        return Ok(());
    };
    match events.iter().filter_map(Event::allocation).find(|held| held.token != *token) {
        Some(held) => {
            Err(format!("fencing: token {token} has released {name} (token {})", held.token))
        }
        None => Ok(()),
    }
}
