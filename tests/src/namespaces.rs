//! Machines with network namespaces of their own, on one switch. They need root.

use std::process::Command;

use anyhow::{Result, ensure};

use crate::tool;

/// Machines with the addresses 10.77.0.N and `fd77::N`, counted from 1. Their networks end with the test.
#[derive(Debug)]
pub struct Namespaces {
    /// The start of the namespaces' names, which no other test has.
    prefix: String,
    machines: usize,
}

fn ip(arguments: &str) -> Result<()> {
    let output = Command::new(tool("ip")?).args(arguments.split_whitespace()).output()?;
    ensure!(output.status.success(), "`ip {arguments}` failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

impl Namespaces {
    /// Creates the machines and their switch.
    ///
    /// # Errors
    /// When this process is not root, or the program `ip` is missing.
    pub fn new(machines: usize) -> Result<Self> {
        let namespaces = Self { prefix: format!("hf-{}", std::process::id()), machines };
        let switch = namespaces.name(0);

        ip(&format!("netns add {switch}"))?;
        ip(&format!("-n {switch} link add bridge type bridge"))?;
        ip(&format!("-n {switch} link set bridge up"))?;

        for machine in 1..=machines {
            let name = namespaces.name(machine);
            ip(&format!("netns add {name}"))?;
            ip(&format!("-n {name} link add eth0 type veth peer name port{machine} netns {switch}"))?;
            ip(&format!("-n {switch} link set port{machine} master bridge up"))?;

            ip(&format!("-n {name} address add 10.77.0.{machine}/24 dev eth0"))?;
            ip(&format!("-n {name} address add fd77::{machine}/64 dev eth0 nodad"))?;
            ip(&format!("-n {name} link set eth0 up"))?;
            ip(&format!("-n {name} link set lo up"))?;
        }

        Ok(namespaces)
    }

    /// The switch has the number 0.
    fn name(&self, machine: usize) -> String {
        format!("{}-{machine}", self.prefix)
    }

    /// Returns a command that runs its further arguments on a machine. `ip` becomes that program, so it can be killed by its id.
    ///
    /// # Errors
    /// When the program `ip` is missing.
    pub fn command(&self, machine: usize) -> Result<Command> {
        let mut command = Command::new(tool("ip")?);
        command.args(["netns", "exec", &self.name(machine)]);
        Ok(command)
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        for machine in 0..=self.machines {
            let _ = ip(&format!("netns delete {}", self.name(machine)));
        }
    }
}
