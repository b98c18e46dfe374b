//! Lays out the help pages. The texts are the doc comments and the `after_long_help` of each
//! subcommand.
//!
//! | | `-h` | `--help` |
//! |---|---|---|
//! | flags | those without a `help_heading` | all, with their defaults and environment variables |
//! | text of a flag | the first clause, see [`first_clause`] | all |
//! | `after_long_help` | the first example | all |
//! | global options | none | described by the root command; the others list their names |
//!
//! A test checks that every `-h` fits into 24 lines of 80 columns.

use std::fmt::Write as _;

use clap::builder::Styles;
use clap::{Arg, Command};
use itertools::Itertools as _;

use crate::globals::{GLOBAL_HEADING, TLS_HEADING};

/// The width of the root `-h`, and that of its left column with the titles of the groups.
const SCREEN_COLUMNS: usize = 80;
const TITLE_COLUMNS: usize = 15;

/// The top-level commands for one kind of user. clap cannot group subcommands.
pub struct Group {
    title: &'static str,
    commands: Vec<Command>,
}

impl Group {
    /// Creates a group with the variants of the enum `T`.
    pub fn of<T: clap::Subcommand>(title: &'static str) -> Group {
        let parent = T::augment_subcommands(Command::new(title));
        Group { title, commands: parent.get_subcommands().cloned().collect() }
    }

    /// Returns `program` with only the commands of this group, under its title.
    pub fn alone(&self, program: &Command) -> Command {
        Command::new(program.get_name().to_string())
            .disable_help_subcommand(true)
            .subcommand_help_heading(self.title.to_uppercase())
            .subcommands(self.commands.clone())
    }

    /// Lists each command with its description. The names are padded to `width`.
    fn describe(&self, styles: &Styles, width: usize) -> String {
        let (header, literal) = (styles.get_header(), styles.get_literal());
        let mut text = format!("{header}{}:{header:#}\n", self.title);
        for command in &self.commands {
            let (name, about) = (command.get_name(), command.get_about().unwrap_or_default());
            let _ = writeln!(text, "  {literal}{name:<width$}{literal:#} {about}");
        }
        text
    }

    /// Lists only the names of the commands, beside the title.
    fn summarize(&self, styles: &Styles) -> String {
        let (header, literal) = (styles.get_header(), styles.get_literal());
        let padding = " ".repeat(TITLE_COLUMNS - self.title.len() - 1);
        let mut text = format!("{header}{}:{header:#}{padding}", self.title);
        let mut column = TITLE_COLUMNS;
        for word in self.commands.iter().map(Command::get_name).join(", ").split(' ') {
            if column + 1 + word.len() > SCREEN_COLUMNS {
                let _ = write!(text, "\n{:TITLE_COLUMNS$}", "");
                column = TITLE_COLUMNS;
            }
            let _ = write!(text, " {literal}{word}{literal:#}");
            column += 1 + word.len();
        }
        text + "\n"
    }
}

/// Replaces the help pages of the program and of all its subcommands. This renders every page, so
/// call it only to print one.
pub fn with_pages(mut program: Command, groups: &[Group]) -> Command {
    program.build();
    let (short, long) = root_pages(&program, groups);
    set_pages(program, short, long)
}

fn set_pages(command: Command, short: String, long: String) -> Command {
    // clap's own layout for `--help` takes up to eight lines for a flag. So both pages use its
    // compact layout, and clap only chooses between the finished texts. It must not wrap them
    // again.
    let command = command
        .term_width(0)
        .help_template("{before-help}")
        .before_help(short)
        .before_long_help(long);
    command.mut_subcommands(|inner| {
        let (short, long) = (short_page(&inner), long_page(&inner));
        set_pages(inner, short, long)
    })
}

/// Returns `-h` and `--help` of the root command. `-h` describes the first group, and only names
/// the other commands.
fn root_pages(program: &Command, groups: &[Group]) -> (String, String) {
    let styles = program.get_styles();
    let intro = render(program.clone().help_template("{about}\n\n{usage-heading} {usage}"));

    let first = groups[0].describe(styles, TITLE_COLUMNS - 2);
    let others = groups[1..].iter().map(|group| group.summarize(styles)).join("");
    let more = "`portwarden --help` has all commands, the global options and the exit codes.";
    let short = format!("{intro}\n{first}\n{others}\n{more}\n");

    let purpose = program.get_long_about().unwrap_or_default();
    let commands = groups.iter().map(|group| group.describe(styles, TITLE_COLUMNS + 1)).join("\n");
    let options =
        [GLOBAL_HEADING, TLS_HEADING].map(|heading| root_options(program, heading)).join("\n");
    (short, format!("{intro}\n{purpose}\n\n{commands}\n{options}\n{}\n", explanation(program)))
}

/// Describes the options of the root command that have this heading.
fn root_options(program: &Command, heading: &str) -> String {
    let header = program.get_styles().get_header();
    let page = program.clone().help_template(format!("{header}{heading}:{header:#}\n{{options}}"));
    render(page.mut_args(|arg| {
        let is_elsewhere = arg.get_help_heading().unwrap_or(GLOBAL_HEADING) != heading;
        in_full(arg).hide(is_elsewhere)
    }))
}

fn short_page(command: &Command) -> String {
    let name = command.get_bin_name().unwrap_or_default();
    let example = first_example(&explanation(command));
    let more = format!("Example:\n{example}\n`{name} --help` has all options and examples.");
    let page = command.clone().after_help(more).mut_args(|arg| {
        let is_hidden =
            arg.is_hide_set() || arg.get_help_heading().is_some() || arg.get_id() == "help";
        let text = arg.get_help().unwrap_or_default().to_string();
        let arg = arg.hide(is_hidden).help(first_clause(&text).to_string());
        arg.hide_env(true).hide_default_value(true)
    });
    render(page)
}

fn long_page(command: &Command) -> String {
    let globals = command.get_arguments().filter(|arg| arg.is_global_set());
    let globals = globals.filter_map(Arg::get_long).map(|name| format!("--{name}")).join(", ");
    let more = format!("Global options (see `portwarden --help`): {globals}");
    let page = command.clone().after_help(format!("{more}\n\n{}", explanation(command)));
    render(page.mut_args(|arg| if arg.is_global_set() { arg.hide(true) } else { in_full(arg) }))
}

fn render(mut page: Command) -> String {
    page.render_help().ansi().to_string()
}

fn explanation(command: &Command) -> String {
    command.get_after_long_help().unwrap_or_default().to_string()
}

/// Adds the descriptions of a flag's values to its text, because the compact layout only has their
/// names.
fn in_full(arg: Arg) -> Arg {
    let mut text = arg.get_long_help().or(arg.get_help()).unwrap_or_default().to_string();
    if arg.get_id() == "help" {
        text = "Print help; -h prints a summary".into();
    }
    for value in arg.get_possible_values() {
        if let Some(meaning) = value.get_help() {
            let _ = write!(text, ". {}: {meaning}", value.get_name());
        }
    }
    arg.help(text).hide_env_values(true)
}

/// Returns the text up to the first semicolon, sentence end or opening bracket.
fn first_clause(text: &str) -> &str {
    let end = ["; ", ". ", " (", " ["].into_iter().filter_map(|mark| text.find(mark)).min();
    &text[..end.unwrap_or(text.len())]
}

/// Returns the first command line in a text, with its continuation lines.
fn first_example(text: &str) -> String {
    let lines = text.lines().skip_while(|line| !line.starts_with("  portwarden "));
    lines.take_while_inclusive(|line| line.ends_with('\\')).map(|line| format!("{line}\n")).join("")
}
