//! Tells a user who runs a daemon in a terminal what to do after the daemon has started or stopped.

use std::io::IsTerminal;
use std::path::Path;

use skiff_apiserver::pki::kubeconfig;
use skiff_util::advice::{as_user, program, quote, sudo_user};

use super::args::CommonArgs;
use super::log::terminal;
use crate::{advice, published};

/// Prints the first commands to try after `skiff up` is ready. Prints nothing if the full log is
/// shown, because the log would bury the text.
pub(super) fn print_first_steps(data_dir: &Path) {
    if terminal::is_installed() {
        eprintln!("{}", first_steps_text(data_dir, sudo_user(), published::container_name()));
    }
}

/// Tells the user that the pods keep running after the node has stopped.
pub(super) fn print_stop_notice(common: &CommonArgs) {
    if std::io::stderr().is_terminal() && common.log_format != "json" {
        let limit =
            if published::container_name().is_some() { " while the container runs" } else { "" };
        // Start a new line, because the terminal has just printed ^C.
        eprintln!("\nskiff: stopped; pods keep running{limit}, and `skiff down` removes them");
    }
}

fn first_steps_text(
    data_dir: &Path,
    sudo_user: Option<String>,
    container: Option<String>,
) -> String {
    let export = format!("export KUBECONFIG={}", quote(data_dir.join(kubeconfig::FILE)));
    let (place, access) = match (sudo_user, container) {
        (_, Some(name)) => {
            ("another terminal of the host", format!("docker exec -it {name} bash\n  {export}"))
        }
        (Some(user), None) => ("another terminal", advice::give_access_command(data_dir, &user)),
        (None, None) => ("another terminal, as root", export),
    };
    format!(
        "\nUse the cluster from {place}:\n\n  {access}\n  {} get nodes\n\n\
         Ctrl-C stops Skiff. To see its log, start it with `--log info`.",
        as_user(&program("skiffctl"))
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_steps_suit_the_user() {
        for (user, container, expected) in [
            (None, None, "\n  export KUBECONFIG='/a b/admin.kubeconfig'\n"),
            (Some("ann"), None, " kubeconfig --user ann --data-dir '/a b'\n"),
            (None, Some("box"), "\n  docker exec -it box bash\n  export KUBECONFIG="),
        ] {
            let user = user.map(str::to_owned);
            let container = container.map(str::to_owned);
            let steps = first_steps_text(Path::new("/a b"), user, container);
            assert!(steps.contains(expected) && steps.contains("skiffctl"), "{steps}");
        }
    }
}
