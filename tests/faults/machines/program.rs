//! The program that the users start: this test binary, with a [`Behaviour`] in its environment.
//!
//! It takes its port and its GPU from the variables of its grant, and reports them to the
//! [observer](super::observer). Then it loads, uses them, and ends. It exits at once if the
//! observer tells it to, or is gone.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Command, Stdio, exit};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The environment variable with the [`Behaviour`].
pub const BEHAVIOUR: &str = "PORTWARDEN_FAULTS_BEHAVIOUR";
/// The observer's response to each [`Message`]. Any other byte ends the process.
pub const RECORDED: u8 = b'+';
/// A step of this length lasts until the observer ends the process.
pub const UNTIL_STOPPED: Duration = Duration::from_secs(3600);

#[derive(Clone, Serialize, Deserialize)]
pub struct Behaviour {
    pub observer: PathBuf,
    pub gpu_mib: u64,
    /// The time before the program uses its grant.
    pub loads: Duration,
    pub then: Then,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub enum Then {
    /// It exits without ever using its grant.
    Exits,
    Serves(Duration),
    /// It starts an engine, and crashes after `after`. The engine uses the GPU for `engine`.
    Crashes {
        after: Duration,
        engine: Duration,
    },
}

#[derive(Serialize, Deserialize)]
pub enum Message {
    Has { pid: u32, program: String, port: Option<u16>, gpu: Option<String>, gpu_mib: u64 },
    Uses,
}

impl Behaviour {
    /// The words that start the program.
    pub fn command_line() -> [PathBuf; 4] {
        let binary = std::env::current_exe().expect("the path of this test");
        [binary, "runs_have_no_violations".into(), "--exact".into(), "--nocapture".into()]
    }

    pub fn pass_to(&self, command: &mut Command) {
        command.env(BEHAVIOUR, serde_json::to_string(self).expect("plain data"));
    }
}

pub fn main(behaviour: &str) -> ! {
    let behaviour: Behaviour = serde_json::from_str(behaviour).expect("a behaviour");
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    let port = variable("PORT").map(|port| port.parse().expect("a port"));
    let mut observer = Observer(UnixStream::connect(&behaviour.observer).expect("the observer"));
    observer.report(&Message::Has {
        pid: std::process::id(),
        program: variable("PORTWARDEN_NAME").expect("the name of the grant"),
        port,
        gpu: variable("CUDA_VISIBLE_DEVICES"),
        gpu_mib: behaviour.gpu_mib,
    });

    observer.pause(behaviour.loads);
    match behaviour.then {
        Then::Exits => exit(0),
        Then::Serves(time) => {
            let _listener = port.map(listen);
            observer.report(&Message::Uses);
            observer.pause(time);
            exit(0)
        }
        Then::Crashes { after, engine } => {
            let _listener = port.map(listen);
            start_engine(&behaviour, engine);
            observer.report(&Message::Uses);
            observer.pause(after);
            exit(1)
        }
    }
}

fn listen(port: u16) -> TcpListener {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap_or_else(|why| {
        eprintln!("port {port}: {why}");
        exit(98)
    })
}

/// Starts a child that has only the GPU, and waits until the driver lists it.
#[allow(clippy::zombie_processes, reason = "the engine outlives its server")]
fn start_engine(server: &Behaviour, time: Duration) {
    let [binary, arguments @ ..] = Behaviour::command_line();
    let mut command = Command::new(binary);
    command.args(arguments).env_remove("PORT").stdin(Stdio::null()).stderr(Stdio::piped());
    let engine = Behaviour { loads: Duration::ZERO, then: Then::Serves(time), ..server.clone() };
    engine.pass_to(&mut command);

    let mut child = command.spawn().expect("the engine starts");
    let _ = child.stderr.take().expect("a pipe").read_exact(&mut [0]); // it may have ended
}

struct Observer(UnixStream);

impl Observer {
    fn report(&mut self, message: &Message) {
        let line = serde_json::to_string(message).expect("plain data") + "\n";
        if self.0.write_all(line.as_bytes()).is_err() {
            exit(0);
        }
        self.pause(UNTIL_STOPPED);

        // The server of an engine waits for this line, and may be gone by now.
        if matches!(message, Message::Uses) {
            let _ = writeln!(std::io::stderr(), "loaded");
        }
    }

    /// Sleeps until the time has passed, or the observer has recorded a message.
    fn pause(&mut self, time: Duration) {
        let time = time.max(Duration::from_millis(1)); // a timeout of zero is an error
        self.0.set_read_timeout(Some(time)).expect("an open socket");
        let mut byte = [0];
        match self.0.read_exact(&mut byte) {
            Ok(()) if byte == [RECORDED] => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            _ => exit(0),
        }
    }
}
