// Uses Lograft through etcd's Go client: a put and a get, a transaction, a watch, and a lock with fencing.
//
// LOGRAFT_ENDPOINTS lists the nodes. By default, they are those of `lograft cluster`.
package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

var errLockLost = errors.New("the lock was lost")

func main() {
	if err := run(); err != nil {
		log.Fatal(err)
	}
}

func run() error {
	endpoints := cmp.Or(os.Getenv("LOGRAFT_ENDPOINTS"), "127.0.0.1:2379,127.0.0.1:22379,127.0.0.1:32379")
	client, err := clientv3.New(clientv3.Config{
		Endpoints:            strings.Split(endpoints, ","),
		DialKeepAliveTime:    10 * time.Second,
		DialKeepAliveTimeout: 5 * time.Second,
	})
	if err != nil {
		return err
	}
	defer client.Close()

	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	if err := changeAndWatch(ctx, client); err != nil {
		return err
	}
	return holdAndLoseLock(ctx, client)
}

func changeAndWatch(ctx context.Context, client *clientv3.Client) error {
	if _, err := client.Put(ctx, "app/limit", "10"); err != nil {
		return err
	}
	read, err := client.Get(ctx, "app/limit")
	if err != nil {
		return err
	}
	if len(read.Kvs) == 0 {
		return errors.New("app/limit was deleted")
	}
	fmt.Printf("get: %s\n", read.Kvs[0].Value)

	unchanged := clientv3.Compare(clientv3.ModRevision("app/limit"), "=", read.Kvs[0].ModRevision)
	swap, err := client.Txn(ctx).If(unchanged).Then(clientv3.OpPut("app/limit", "20")).Commit()
	if err != nil {
		return err
	}
	fmt.Println("compare-and-swap:", swap.Succeeded)

	ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(ctx))
	defer cancel()
	afterRead := clientv3.WithRev(read.Header.Revision + 1)
	for changes := range client.Watch(ctx, "app/", clientv3.WithPrefix(), afterRead) {
		if err := changes.Err(); err != nil {
			return err
		}
		for _, event := range changes.Events {
			fmt.Printf("watch: %s %s %s\n", event.Type, event.Kv.Key, event.Kv.Value)
			return nil // The example needs only one event.
		}
	}
	return ctx.Err()
}

func holdAndLoseLock(ctx context.Context, client *clientv3.Client) error {
	session, err := concurrency.NewSession(client, concurrency.WithTTL(10), concurrency.WithContext(ctx))
	if err != nil {
		return err
	}
	defer session.Close() // Releases the lock.
	lock := concurrency.NewMutex(session, "jobs/report")
	if err := lock.Lock(ctx); err != nil {
		return err
	}

	// Work under the lock uses this context, which is cancelled when the lease ends.
	held, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	go func() {
		<-session.Done()
		cancel(errLockLost)
	}()
	if err := fencedPut(held, client, lock, "report", "done"); err != nil {
		return err
	}
	fmt.Println("fenced write: done")

	// Revoking the lease has the same effect as a pause that outlasts its TTL.
	if _, err := client.Revoke(ctx, session.Lease()); err != nil {
		return err
	}
	fmt.Println("late write:", fencedPut(ctx, client, lock, "report", "stale"))
	<-held.Done()
	fmt.Println("work cancelled:", context.Cause(held))
	return nil
}

func fencedPut(ctx context.Context, kv clientv3.KV, lock *concurrency.Mutex, key, value string) error {
	result, err := kv.Txn(ctx).If(lock.IsOwner()).Then(clientv3.OpPut(key, value)).Commit()
	if err != nil {
		return err
	}
	if !result.Succeeded {
		return errLockLost
	}
	return nil
}
