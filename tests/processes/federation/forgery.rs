//! The ways to forge or misuse a JWT. The numbers are the sections of RFC 8725.

use ring::hmac;

use super::provider::{Key, encode, with};
use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_asymmetric_algorithm_works_and_a_key_has_only_its_own() {
    let lab = Lab::start(1).await;
    let algorithms = ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "EdDSA"];
    let keys = algorithms.map(|algorithm| Key::new(algorithm, algorithm));
    let mut jwks: Vec<_> = keys.iter().map(|key| key.jwk.clone()).collect();
    jwks.push(with(keys[0].jwk.clone(), json!({"kid": "unstated", "alg": null})));
    jwks.push(with(keys[0].jwk.clone(), json!({"kid": "encrypts", "use": "enc"})));
    jwks.push(with(keys[0].jwk.clone(), json!({"kid": "wraps", "use": null, "key_ops": ["wrapKey"]})));
    jwks.extend([
        json!({"kty": "unknown"}),
        json!({"kty": "RSA", "kid": "short", "n": encode([255; 128]), "e": "AQAB"}),
    ]);
    lab.write("keys", &json!({"keys": jwks}).to_string());
    lab.admin(&format!("issuer set ci {} --audience {AUDIENCE} --jwks-file keys", lab.provider.url)).await;
    assert!(lab.admin("issuer list").await.contains("10 (given)"));

    let claims = lab.provider.claims(json!({}));
    for key in &keys {
        for header in [json!({}), json!({"kid": null, "typ": null}), json!({"typ": "application/at+JWT"})] {
            assert_eq!(lab.user(&key.sign(header, &claims)).await.as_deref(), Ok("ci:job"), "{}", key.jwk);
        }
        let token = key.sign(json!({}), &claims);
        let parts: Vec<_> = token.split('.').collect();
        let altered = [parts[0], &encode(lab.provider.claims(json!({"more": 1}))), parts[2]].join(".");
        Lab::assert_refused(lab.user(&altered).await, "signature is invalid");
    }
    lab.user(&keys[0].sign(json!({"kid": "unstated"}), &claims)).await.unwrap();
    // 3.1. These signatures are valid for the numbers of that key, but not under its algorithm or its use.
    for (key, id, why) in
        [(3, "RS256", "signature"), (2, "unstated", "signature"), (0, "encrypts", "not signed")]
    {
        Lab::assert_refused(lab.user(&keys[key].sign(json!({"kid": id}), &claims)).await, why);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_forged_or_misused_token_is_accepted() {
    let lab = Lab::start(1).await;
    let provider = &lab.provider;
    // With fetched keys, each invalid signature would wait for the next fetch.
    lab.write("keys", &json!({"keys": [provider.key.jwk]}).to_string());
    lab.admin(&format!("issuer set ci {} --audience {AUDIENCE} --jwks-file keys", provider.url)).await;
    let claims = provider.claims(json!({}));
    let valid = provider.token(json!({}));
    let unsigned = |header: Value| format!("{}.{}", encode(header.to_string()), encode(&claims));
    let with_hmac = |secret: &str| {
        let message = unsigned(json!({"alg": "HS256", "kid": "first"}));
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()), message.as_bytes());
        format!("{message}.{}", encode(tag))
    };
    let untrusted = Provider::start().await;
    let sign_untrusted = |header| untrusted.key.sign(header, &claims);
    let utf16: Vec<u8> = claims.encode_utf16().flat_map(u16::to_le_bytes).collect();

    for (token, why) in [
        // 2.1, 3.1 and 3.2: no signature, or the public key as a shared secret. 2.2 and 3.5: a weak secret.
        (unsigned(json!({"alg": "none"})) + ".", "must be a signed token"),
        (unsigned(json!({"alg": "nOnE"})) + ".", "must be a signed token"),
        (unsigned(json!({"alg": "ES256", "kid": "first"})) + ".", "signature is invalid"),
        (with_hmac(&provider.key.jwk.to_string()), "shared secret"),
        (with_hmac(""), "shared secret"),
        // 2.3, 2.4, 2.5, 3.3 and 3.6: an encrypted or a nested token.
        (encode(r#"{"alg":"ECDH-ES","enc":"A256GCM","zip":"DEF"}"#) + ".a.b.c.d", "must be a signed token"),
        (provider.key.sign(json!({"cty": "JWT"}), &valid), "must be a signed token"),
        // 3.4: a signature of zeros.
        (
            format!("{}.{}", unsigned(json!({"alg": "ES256", "kid": "first"})), encode([0; 64])),
            "signature is invalid",
        ),
        // 2.6 and 3.7: another encoding.
        (provider.key.sign(json!({}), utf16), "must be a signed token"),
        // 2.7, 3.8 and 3.9: a token of another issuer, or for another recipient.
        (untrusted.token(json!({})), "is not trusted"),
        (sign_untrusted(json!({})), "signature is invalid"),
        (provider.token(json!({"iss": format!("{}/", provider.url)})), "is not trusted"),
        (provider.token(json!({"iss": [provider.url]})), "`iss` and `sub`"),
        (
            provider.token(json!({"aud": ["other", format!("{AUDIENCE}-2")]})),
            "audience \"other, lograft-test-2\"",
        ),
        (provider.token(json!({"aud": null})), "audience"),
        (provider.token(json!({"sub": null})), "`iss` and `sub`"),
        (provider.token(json!({"sub": "other"})), "matches no binding"),
        // 2.8, 3.11 and 3.12: another kind of JWT.
        (provider.key.sign(json!({"typ": "logout+jwt"}), &claims), "`typ`"),
        (provider.token(json!({"events": {}})), "reports an event"),
        (provider.key.sign(json!({"crit": ["b64"], "b64": true}), &claims), "`crit`"),
        // 2.9 and 3.10: a token that names its own key.
        (
            sign_untrusted(json!({"jwk": untrusted.key.jwk, "kid": "../own"})),
            "not signed with a key of its issuer",
        ),
        (
            sign_untrusted(json!({"jku": format!("{}/keys", untrusted.url), "x5u": untrusted.url})),
            "signature is invalid",
        ),
        // Its time, and its size.
        (provider.token(json!({"exp": null})), "`exp`"),
        (provider.token(json!({"exp": "never"})), "`exp`"),
        (provider.token(json!({"exp": now_s() - SKEW_S})), "TOKEN_EXPIRED"),
        (provider.token(json!({"exp": -1})), "TOKEN_EXPIRED"),
        (provider.token(json!({"large": "x".repeat(10_800)})), "14 KiB"),
        (valid[..valid.len() - 4].to_owned(), "truncated"),
        (valid[..40].to_owned(), "whole"),
    ] {
        let refusal = lab.user(&token).await;
        assert!(!refusal.as_ref().is_err_and(|message| message.contains("jobs")), "it names a binding");
        Lab::assert_refused(refusal, why);
    }
    assert_eq!(untrusted.state().paths, [""; 0]);
    // The clock of this node may be wrong, so the client must keep what it has, and retry.
    for start_s in [now_s() + 1000, u64::MAX] {
        let (status, body) =
            lab.http(0, &provider.token(json!({"nbf": start_s})), Request::new("GET", "/v1/whoami")).await;
        assert!(status == 503 && body.to_string().contains("not valid before"), "{body}");
    }

    for changes in [
        json!({"aud": ["other", AUDIENCE], "nbf": now_s() + SKEW_S - 1, "exp": u64::MAX}),
        json!({"exp": now_s() as f64 - 0.5}),
        json!({"large": "x".repeat(10_400)}),
    ] {
        lab.client(&provider.token(changes)).set("app/a", "1").await.unwrap();
    }
}
