use super::*;

const CLUSTER: ClusterId = ClusterId::new(7);

/// A node that requires authentication, with a secret that was created at this time.
fn node(created_ms: u64) -> Dialback {
    let secret = PeerSecret { created_ms, key: [created_ms as u8; 32] };
    Dialback::new(CLUSTER, Some(secret), watch::Sender::new(LogIndex::new(3)))
}

/// A caller's connection to a node's peer port.
struct Connection {
    responder: Dialback,
    credentials: Credentials,
}

/// Whether the caller proves each call, or else its connection, as it does to and from release 0.7.
const PER_CALL: [bool; 2] = [true, false];

impl Connection {
    fn open(responder: &Dialback) -> Self {
        Self { responder: responder.clone(), credentials: Credentials::default() }
    }

    /// Runs the whole exchange, as [`Dialback::authenticate`] does.
    async fn dial(caller: &Dialback, responder: &Dialback, reads_call_proofs: bool) -> Self {
        let mut connection = Self::open(responder);
        let challenge = v1::ChallengeResponse { reads_call_proofs, ..connection.challenge().await };
        let Answer { proof, request } = caller.answer(&challenge).unwrap();
        connection.credentials.proof = proof;
        if let Some(request) = request
            && let Some(secret) = connection.prove(request).await.unwrap().secret
        {
            caller.keep_older(&secret);
        }
        connection
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.extensions_mut().insert(self.credentials.clone());
        request
    }

    async fn challenge(&self) -> v1::ChallengeResponse {
        self.responder.challenge(self.request(v1::ChallengeRequest {})).await.unwrap().into_inner()
    }

    async fn prove(&self, proof: v1::ProveRequest) -> Result<v1::ProveResponse, Status> {
        self.responder.prove(self.request(proof)).await.map(Response::into_inner)
    }

    fn is_accepted(&self) -> bool {
        self.responder.caller(self.request(()).extensions()).check().is_ok()
    }

    /// The same caller, after a proxy has moved its calls to a new connection to `responder`.
    fn moved_to(&self, responder: &Dialback) -> Self {
        let credentials = Credentials { proof: self.credentials.proof.clone(), ..Default::default() };
        Self { responder: responder.clone(), credentials }
    }

    /// Another caller, whose calls a proxy passes on over the same connection.
    fn without_proof(&self) -> Self {
        let credentials = Credentials { proof: None, ..self.credentials.clone() };
        Self { responder: self.responder.clone(), credentials }
    }
}

fn created_ms(node: &Dialback) -> u64 {
    node.secret().borrow().created_ms
}

#[tokio::test]
async fn a_caller_becomes_a_member_when_it_is_dialed_back_and_both_keep_the_older_secret() {
    for per_call in PER_CALL {
        for (first, second) in [(node(1), node(2)), (node(2), node(1))] {
            let before = (created_ms(&first), created_ms(&second));
            let early = Connection::dial(&first, &second, per_call).await;
            assert!(!early.is_accepted());
            assert_eq!((created_ms(&first), created_ms(&second)), before);

            assert!(Connection::dial(&second, &first, per_call).await.is_accepted());
            assert!(early.is_accepted());
            assert_eq!((created_ms(&first), created_ms(&second)), (1, 1));
        }
    }
}

#[tokio::test]
async fn a_proof_goes_with_its_calls_and_not_with_their_connection() {
    // By the secret, and by the ticket.
    for caller in [node(1), node(2)] {
        let responder = node(1);
        let own = Connection::dial(&caller, &responder, true).await;
        Connection::dial(&responder, &caller, true).await;

        assert!(own.moved_to(&responder).is_accepted());
        assert!(!own.without_proof().is_accepted());
        assert!(!own.moved_to(&node(1)).is_accepted(), "another process accepts it");

        responder.keep_older(&secret_to_wire(&node(0).secret().borrow()));
        assert!(own.is_accepted());
        assert!(Connection::dial(&node(0), &responder, true).await.is_accepted());
    }
}

#[tokio::test]
async fn nothing_in_a_challenge_is_a_proof() {
    let responder = node(1);
    Connection::dial(&responder, &responder, true).await;
    let mut connection = Connection::open(&responder);
    let challenge = connection.challenge().await;
    for shown in [challenge.nonce, challenge.secret_sha256, challenge.ticket_sha256, Bytes::new()] {
        connection.credentials.proof = Some(proof_header(&shown));
        assert!(!connection.is_accepted());
    }
}

#[tokio::test]
async fn a_proof_of_a_connection_holds_no_secret_and_counts_only_on_that_connection() {
    let responder = node(1);
    let own = Connection::open(&responder);
    let challenge = v1::ChallengeResponse { reads_call_proofs: false, ..own.challenge().await };
    let proof = node(1).answer(&challenge).unwrap().request.unwrap();
    assert!(proof.secret.is_none() && proof.ticket.is_empty());

    let other = Connection::open(&responder);
    other.prove(proof.clone()).await.unwrap_err();
    other.challenge().await;
    other.prove(proof.clone()).await.unwrap();
    assert!(!other.is_accepted());

    // The responder takes an older secret before the proof arrives.
    responder.keep_older(&secret_to_wire(&node(0).secret().borrow()));
    own.prove(proof).await.unwrap();
    assert!(own.is_accepted());
}

#[tokio::test]
async fn a_proof_of_a_connection_ends_with_the_finalization() {
    let level = Feature::CallProofs.level();
    let committed = watch::Sender::new(Membership::first(&[]));
    committed.send_modify(|membership| membership.feature_level = level - 1);
    let responder = Dialback { committed: Some(committed.subscribe()), ..node(1) };
    let mut connections = Vec::new();
    for per_call in PER_CALL {
        connections.push(Connection::dial(&node(1), &responder, per_call).await);
    }
    assert!(connections.iter().all(Connection::is_accepted));

    committed.send_modify(|membership| membership.feature_level = level);
    assert_eq!(connections.iter().map(Connection::is_accepted).collect::<Vec<_>>(), PER_CALL);
}

#[tokio::test]
async fn a_node_learns_of_the_requirement_from_its_own_cluster_only() {
    let challenge = Connection::open(&node(1)).challenge().await;
    for (cluster, is_own) in [(CLUSTER, true), (ClusterId::new(8), false)] {
        let lagging = Dialback::new(cluster, None, watch::Sender::default());
        assert!(Connection::open(&lagging).is_accepted());
        assert_eq!(lagging.answer(&challenge).is_some(), is_own);
        assert_eq!(Connection::open(&lagging).is_accepted(), !is_own);
    }
}

#[test]
fn a_node_requires_a_proof_from_its_start_if_it_has_recorded_that_or_offers_a_first_state() {
    let open = Meta::new("n1", 1);
    let protected = Meta { auth_required_at: LogIndex::new(3), ..open.clone() };
    assert!(Connection::open(&Dialback::open(&open, watch::Sender::default())).is_accepted());
    assert!(!Connection::open(&Dialback::open(&protected, watch::Sender::default())).is_accepted());
    assert!(!Connection::open(&Dialback::for_first_state(&open)).is_accepted());
}
