//! The formats of tokens (RFC 7519) and of keys (RFC 7517), and the check of a signature.
//!
//! It follows RFC 8725: a key has exactly one algorithm, which is asymmetric, and nothing in a token's header selects a
//! key but `kid`, which is only compared with the ids of the issuer's keys.

use std::sync::Arc;

use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk, KeyOperations, PublicKeyUse};
use jsonwebtoken::signature::{self, Verifier};
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind, Validation, dangerous};
use lograft_kv::PublicKey;
use ring::signature as algorithms;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::Rejection;
use super::claims::Claims;

/// The longest token. It leaves 2 KiB of a request's head for the rest.
const MAX_TOKEN_BYTES: usize = 14 << 10;

/// The most keys of an issuer. Providers publish between one and a few dozen.
const MAX_KEYS: usize = 64;

const MAX_KEY_ID_BYTES: usize = 256;

/// The length of an RSA modulus in base64url, from 2,048 to 8,192 bits.
const RSA_MODULUS_CHARS: std::ops::RangeInclusive<usize> = 342..=1368;

/// The longest other component of a key in base64url, which is a coordinate of P-384.
const MAX_COMPONENT_CHARS: usize = 64;

/// A token whose signature was not checked yet.
pub(super) struct Jwt {
    text: Arc<str>,
    algorithm: Algorithm,
    key_id: Option<String>,
    pub(super) claims: Claims,
}

impl Jwt {
    pub(super) fn parse(text: Arc<str>) -> Result<Self, Rejection> {
        if text.len() > MAX_TOKEN_BYTES {
            return Err(Rejection::Malformed("it is longer than 14 KiB: let the issuer add fewer claims"));
        }
        let token = dangerous::insecure_decode(&*text).map_err(|_| {
            Rejection::Malformed("it must be a signed token, whole, with an algorithm such as RS256 or ES256")
        })?;

        let header = token.header;
        if matches!(header.alg, Algorithm::HS256 | Algorithm::HS384 | Algorithm::HS512) {
            return Err(Rejection::Malformed("a shared secret (HS256) is not accepted: use RS256 or ES256"));
        }
        // A provider signs other things with the same keys, such as the notice of a logout.
        let kind = header.typ.as_deref().unwrap_or("jwt").to_ascii_lowercase();
        if !matches!(kind.strip_prefix("application/").unwrap_or(&kind), "jwt" | "at+jwt" | "jose") {
            return Err(Rejection::Malformed("its `typ` is not that of an ID token or an access token"));
        }
        if header.crit.is_some() {
            return Err(Rejection::Malformed("it needs an extension (`crit`) that is not supported"));
        }
        Ok(Self { text, algorithm: header.alg, key_id: header.kid, claims: Claims::new(token.claims)? })
    }

    /// Returns the one of `keys` that has signed the token. That takes up to a millisecond for each key that it tries.
    pub(super) fn signer(&self, keys: &[Arc<PublicKey>]) -> Result<Arc<PublicKey>, Rejection> {
        let is_named = |key: &PublicKey| self.key_id.as_ref() == Some(&key.id);
        let mut candidates =
            keys.iter().filter(|key| is_named(key) || self.key_id.is_none() || key.id.is_empty());
        match candidates.find(|key| self.is_signed_by(key)) {
            Some(key) => Ok(Arc::clone(key)),
            None if keys.iter().any(|key| is_named(key)) => Err(Rejection::Signature),
            None => Err(Rejection::UnknownKey),
        }
    }

    fn is_signed_by(&self, key: &PublicKey) -> bool {
        let Some(decoding_key) =
            decoding_key(key).filter(|_| key.algorithm.parse().ok() == Some(self.algorithm))
        else {
            return false;
        };
        // A program that embeds a node may use the library too, and then keeps its own provider.
        if CryptoProvider::try_get_default().is_none() {
            let _ = RING.install_default();
        }

        // The claims are checked again at every request, and so not here.
        let mut validation = Validation::new(self.algorithm);
        validation.required_spec_claims.clear();
        validation.validate_exp = false;
        validation.validate_aud = false;
        jsonwebtoken::decode::<IgnoredAny>(&*self.text, &decoding_key, &validation).is_ok()
    }
}

/// Reads a JSON Web Key Set. It leaves out the keys that cannot verify a token, and any private part of the others.
pub(super) fn parse_keys(json: &[u8]) -> Result<Vec<Arc<PublicKey>>, String> {
    #[derive(Deserialize)]
    struct KeySet {
        keys: Vec<Value>,
    }
    // The error of the parser could quote a private key.
    let set: KeySet = serde_json::from_slice(json)
        .map_err(|_| r#"it is not a JSON Web Key Set, which looks like {"keys": [{"kty": …}]}"#)?;

    let jwks = set.keys.into_iter().filter_map(|key| serde_json::from_value(key).ok());
    let mut keys: Vec<_> = jwks.filter_map(public_key).map(Arc::new).collect();
    keys.sort();
    keys.dedup();
    if keys.len() > MAX_KEYS {
        return Err(format!("it has {} keys, and an issuer may have {MAX_KEYS}", keys.len()));
    }
    Ok(keys)
}

fn public_key(Jwk { common, algorithm }: Jwk) -> Option<PublicKey> {
    let (allowed, components): (&[&str], _) = match algorithm {
        AlgorithmParameters::RSA(key) if RSA_MODULUS_CHARS.contains(&key.n.len()) => {
            (&["RS256", "RS384", "RS512", "PS256", "PS384", "PS512"], vec![key.n, key.e])
        }
        AlgorithmParameters::EllipticCurve(key) if key.curve == EllipticCurve::P256 => {
            (&["ES256"], vec![key.x, key.y])
        }
        AlgorithmParameters::EllipticCurve(key) if key.curve == EllipticCurve::P384 => {
            (&["ES384"], vec![key.x, key.y])
        }
        AlgorithmParameters::OctetKeyPair(key) if key.curve == EllipticCurve::Ed25519 => {
            (&["EdDSA"], vec![key.x])
        }
        _ => return None,
    };
    let algorithm = common.key_algorithm.map_or_else(|| allowed[0].to_owned(), |stated| stated.to_string());
    let key = PublicKey { id: common.key_id.unwrap_or_default(), algorithm, components };

    let is_for_signatures = common.public_key_use.is_none_or(|purpose| purpose == PublicKeyUse::Signature)
        && common.key_operations.is_none_or(|operations| operations.contains(&KeyOperations::Verify));
    let mut others = key.components.iter().skip(usize::from(allowed[0] == "RS256"));
    let is_bounded = key.id.len() <= MAX_KEY_ID_BYTES && others.all(|part| part.len() <= MAX_COMPONENT_CHARS);
    let is_usable = allowed.contains(&&*key.algorithm) && decoding_key(&key).is_some();
    (is_for_signatures && is_bounded && is_usable).then_some(key)
}

fn decoding_key(key: &PublicKey) -> Option<DecodingKey> {
    match (key.algorithm.get(..2)?, &key.components[..]) {
        ("RS" | "PS", [n, e]) => DecodingKey::from_rsa_components(n, e).ok(),
        ("ES", [x, y]) => DecodingKey::from_ec_components(x, y).ok(),
        ("Ed", [x]) => DecodingKey::from_ed_components(x).ok(),
        _ => None,
    }
}

/// Verifies with the library that TLS uses already. It signs nothing.
static RING: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(ErrorKind::InvalidAlgorithm.into()),
    verifier_factory: |algorithm, key| Ok(Box::new(RingVerifier { algorithm: *algorithm, key: key.clone() })),
    key_utils: KeyUtils::new_unimplemented(),
};

struct RingVerifier {
    algorithm: Algorithm,
    key: DecodingKey,
}

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

impl Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), signature::Error> {
        let result = match self.key.kind() {
            DecodingKeyKind::RsaModulusExponent { n, e } => {
                let parameters = match self.algorithm {
                    Algorithm::RS256 => &algorithms::RSA_PKCS1_2048_8192_SHA256,
                    Algorithm::RS384 => &algorithms::RSA_PKCS1_2048_8192_SHA384,
                    Algorithm::RS512 => &algorithms::RSA_PKCS1_2048_8192_SHA512,
                    Algorithm::PS256 => &algorithms::RSA_PSS_2048_8192_SHA256,
                    Algorithm::PS384 => &algorithms::RSA_PSS_2048_8192_SHA384,
                    Algorithm::PS512 => &algorithms::RSA_PSS_2048_8192_SHA512,
                    _ => return Err(signature::Error::new()),
                };
                // Providers that are written in Java may begin the modulus with a zero for its sign.
                let n = n.strip_prefix(&[0]).unwrap_or(n);
                algorithms::RsaPublicKeyComponents { n, e }.verify(parameters, message, signature)
            }
            DecodingKeyKind::SecretOrDer(point) => {
                let algorithm: &'static dyn algorithms::VerificationAlgorithm = match self.algorithm {
                    Algorithm::ES256 => &algorithms::ECDSA_P256_SHA256_FIXED,
                    Algorithm::ES384 => &algorithms::ECDSA_P384_SHA384_FIXED,
                    Algorithm::EdDSA => &algorithms::ED25519,
                    _ => return Err(signature::Error::new()),
                };
                algorithms::UnparsedPublicKey::new(algorithm, point).verify(message, signature)
            }
        };
        result.map_err(|_| signature::Error::new())
    }
}
