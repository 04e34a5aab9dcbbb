//! Next steps for the user of a daemon on a terminal, after its start and its stop.

use std::io::IsTerminal;
use std::path::Path;

use skiff_advice::{as_user, program, quote, sudo_user};
use skiff_apiserver::pki::kubeconfig;

use super::args::CommonArgs;
use super::log::terminal;
use crate::{advice, published};

/// Prints the first commands after the ready line of `skiff up`, unless the log would bury them.
pub(super) fn print_first_steps(data_dir: &Path) {
    if terminal::is_installed() {
        eprintln!("{}", first_steps_text(data_dir, sudo_user(), published::container_name()));
    }
}

/// Tells that the pods of a stopped node keep running.
pub(super) fn print_stop_notice(common: &CommonArgs) {
    if std::io::stderr().is_terminal() && common.log_format != "json" {
        let limit =
            if published::container_name().is_some() { " while the container runs" } else { "" };
        // The line begins after the terminal's ^C.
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
