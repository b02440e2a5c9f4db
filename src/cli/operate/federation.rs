//! `lograft issuer` and `binding`: trust in the tokens of identity providers.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use lograft_client::v1;
use lograft_client::v1::change_auth_request::Change;
use lograft_net::tls::Trust;
use lograft_types::text::Limit;
use lograft_types::{file, secret};

use super::auth::{NameArgs, change, print_state, show};
use crate::cli::args::ClientArgs;
use crate::cli::exit::{Failure, print_stderr};
use crate::cli::render;
use crate::cli::terminal::output::quoted;

pub const FEDERATION_NOTES: &str = "\
Examples:
  lograft issuer set k8s https://issuer.example --audience lograft-prod
  lograft binding set checkout --issuer k8s --claim sub=system:serviceaccount:shop:checkout --role checkout
  lograft issuer set corp https://login.example.com --client-id lograft --client-secret-file secret
  lograft binding set sre --issuer corp --claim groups=sre --role root
A JWT of an issuer is a bearer token, and has the roles of all bindings whose claims it has. A claim's name
may be nested (kubernetes.io.namespace), and a list matches by any member. A value may end with * after a /
or a :, or be *@DOMAIN. `set` replaces all settings. See `lograft help single-sign-on`.";

#[derive(Debug, Subcommand)]
pub enum IssuerCommand {
    /// Trust an issuer of JWTs, or replace its settings
    #[command(after_help = FEDERATION_NOTES)]
    Set(Box<IssuerArgs>),
    /// List issuers
    #[command(visible_alias = "ls")]
    List(ClientArgs),
    /// Remove an issuer and its bindings; this ends the access of all its tokens
    #[command(visible_alias = "rm")]
    Remove(NameArgs),
}

#[derive(Debug, Args)]
pub struct IssuerArgs {
    /// Name of the issuer, with which the names of its users begin
    name: String,
    /// URL of the issuer, exactly as in the claim `iss` of its tokens
    url: String,
    /// Accept bearer tokens with this audience, which only this cluster should use; may be repeated
    #[arg(long, required_unless_present = "client_id")]
    audience: Vec<String>,
    /// Accept only tokens with this claim; may be repeated, and all must match
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_claim)]
    require: Vec<v1::Claim>,
    /// CA certificates of the issuer's server (PEM) [default: those of each node's system]
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// The issuer's public keys as a JSON Web Key Set, if the nodes cannot fetch them
    #[arg(long, value_name = "FILE", conflicts_with_all = ["ca_file", "client_id"])]
    jwks_file: Option<PathBuf>,
    /// Let people sign in through this OpenID Connect client, whose redirect URL is the console's: https://HOST/ui/
    #[arg(long, value_name = "ID")]
    client_id: Option<String>,
    /// File containing the client's secret [default: a public client]
    #[arg(long, value_name = "FILE", requires = "client_id")]
    client_secret_file: Option<PathBuf>,
    /// Scope to request at a sign-in, besides openid; may be repeated [default: email and profile]
    #[arg(long, requires = "client_id", value_delimiter = ',')]
    scope: Vec<String>,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, Subcommand)]
pub enum BindingCommand {
    /// Give roles to the tokens of an issuer that have certain claims, or replace a binding
    #[command(after_help = FEDERATION_NOTES)]
    Set {
        /// Name of the binding
        name: String,
        /// Name of the issuer
        #[arg(long, value_name = "NAME")]
        issuer: String,
        /// Claim that a token must have; may be repeated, and all must match
        #[arg(long, value_name = "NAME=VALUE", value_parser = parse_claim, required = true)]
        claim: Vec<v1::Claim>,
        /// Role to give; may be repeated
        #[arg(long, value_name = "NAME", required = true)]
        role: Vec<String>,
        #[command(flatten)]
        client: Box<ClientArgs>,
    },
    /// List bindings
    #[command(visible_alias = "ls")]
    List(ClientArgs),
    /// Remove a binding; this ends the access that it gives, also on open streams
    #[command(visible_alias = "rm")]
    Remove(NameArgs),
}

fn parse_claim(text: &str) -> Result<v1::Claim, &'static str> {
    let (name, value) = text.split_once('=').ok_or("write NAME=VALUE, such as groups=sre")?;
    Ok(v1::Claim { name: name.to_owned(), value: value.to_owned() })
}

/// Runs a subcommand of `issuer`.
pub fn issuer(subcommand: &IssuerCommand) -> Result<(), Failure> {
    match subcommand {
        IssuerCommand::Set(args) => change(&args.client, Change::SetIssuer(args.read()?)),
        IssuerCommand::List(args) => print_state(args, render::auth::issuer_table),
        IssuerCommand::Remove(NameArgs { name, client }) => {
            let bindings = show(client)?.bindings;
            change(client, Change::RemoveIssuer(name.clone()))?;
            for binding in bindings.iter().filter(|binding| binding.issuer == *name) {
                print_stderr(&format!("removed: the binding {}", quoted(&binding.name)));
            }
            Ok(())
        }
    }
}

impl IssuerArgs {
    /// The files are read here, because the API never names a file of a node.
    fn read(&self) -> Result<v1::Issuer, Failure> {
        let contents = |path: &Option<PathBuf>| path.as_deref().map_or(Ok(String::new()), read_file);
        let ca_pem = contents(&self.ca_file)?;
        if !ca_pem.is_empty() {
            Trust::from_pem(&ca_pem).map_err(Failure::invalid)?;
        }
        if ca_pem.contains("PRIVATE KEY") {
            return Err(Failure::invalid(
                "--ca-file has a private key: give a file with only the certificates",
            ));
        }

        Ok(v1::Issuer {
            name: self.name.clone(),
            url: self.url.clone(),
            audiences: self.audience.clone(),
            required_claims: self.require.clone(),
            ca_pem,
            jwks: contents(&self.jwks_file)?,
            client_id: self.client_id.clone().unwrap_or_default(),
            client_secret: contents(&self.client_secret_file)?,
            scopes: self.scope.clone(),
            ..Default::default()
        })
    }
}

fn read_file(path: &Path) -> Result<String, Failure> {
    let text = file::read_text(path, Limit::SECRET)
        .map_err(|error| Failure::invalid(format!("cannot read {}: {error}", secret::file_name(path))))?;
    match text.trim() {
        "" => Err(Failure::invalid(format!("{} is empty", path.display()))),
        text => Ok(text.to_owned()),
    }
}

/// Runs a subcommand of `binding`.
pub fn binding(subcommand: &BindingCommand) -> Result<(), Failure> {
    match subcommand {
        BindingCommand::Set { name, issuer, claim, role, client } => {
            let binding = v1::Binding {
                name: name.clone(),
                issuer: issuer.clone(),
                claims: claim.clone(),
                roles: role.clone(),
            };
            change(client, Change::SetBinding(binding))
        }
        BindingCommand::List(args) => print_state(args, render::auth::binding_table),
        BindingCommand::Remove(args) => change(&args.client, Change::RemoveBinding(args.name.clone())),
    }
}
