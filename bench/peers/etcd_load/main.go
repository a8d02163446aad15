// Command etcd-load is a client process of etcd for the benchmarks. It puts one load on a cluster,
// and writes what it measured to standard output: bench/harness/load.py has the options and the format.
//
// Build on Debian: apt-get install golang-go golang-etcd-server-dev, then
// GO111MODULE=off GOPATH=/usr/share/gocode go build -o etcd-load .
package main

import (
	"bufio"
	"context"
	"encoding/binary"
	"errors"
	"flag"
	"fmt"
	"os"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
	"go.etcd.io/etcd/pkg/transport"
	"go.uber.org/zap"
)

// A call that times out is retried. etcd never answers requests that were pending at a failed
// leader, so without this timeout a caller would keep waiting after the cluster has recovered.
const callTimeout = 300 * time.Millisecond

const connectTimeout = 10 * time.Second
const pauseAfterError = 20 * time.Millisecond

var (
	addresses = flag.String("addresses", "", "comma-separated client URLs")
	operation = flag.String("operation", "put", "put, get, lock or propose")
	callers   = flag.Int("callers", 1, "concurrent callers")
	seconds   = flag.Float64("seconds", 1, "how long")
	size      = flag.Int("size", 100, "bytes of a value")
	name      = flag.String("name", "load", "the prefix of the keys")
	hold      = flag.Float64("hold", 0.02, "seconds for which a lock is held")
	tlsFiles  = flag.String("certificates", "", "the directory of bench/harness/certificates.py; empty: no TLS")
)

var errNothing = errors.New("the key that is read has no value")

// A caller makes one call after the other.
type caller struct {
	client  *clientv3.Client
	own     string
	number  int
	samples []float64
	errors  int
}

// call makes one call.
func (c *caller) call(ctx context.Context, number int, value string) (err error) {
	switch *operation {
	case "put":
		_, err = c.client.Put(ctx, fmt.Sprintf("%s-%d", c.own, number), value)
	case "get":
		var got *clientv3.GetResponse
		if got, err = c.client.Get(ctx, c.own); err == nil && len(got.Kvs) == 0 {
			err = errNothing
		}
	default:
		fail(fmt.Errorf("this client has no operation %q", *operation))
	}
	return err
}

// work makes calls until the end.
func (c *caller) work(end time.Time, value string) {
	began := time.Now()
	for number := 0; time.Now().Before(end); {
		ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
		err := c.call(ctx, number, value)
		cancel()
		if err != nil {
			c.errors++
			time.Sleep(pauseAfterError)
			continue
		}
		began = c.sample(began)
		number++
	}
}

// lock takes, holds and frees a lock until the end.
func (c *caller) lock(end time.Time) {
	session, err := concurrency.NewSession(c.client, concurrency.WithTTL(10))
	if err != nil {
		fail(err)
	}
	defer session.Close()
	mutex := concurrency.NewMutex(session, "lock")
	for time.Now().Before(end) {
		if err := mutex.Lock(context.Background()); err != nil {
			fail(err)
		}
		began := time.Now()
		time.Sleep(time.Duration(*hold * float64(time.Second)))
		c.sample(began)
		if err := mutex.Unlock(context.Background()); err != nil {
			fail(err)
		}
	}
}

// sample records a call that has just completed, and returns the current time.
func (c *caller) sample(began time.Time) time.Time {
	now := time.Now()
	c.samples = append(c.samples,
		float64(now.UnixNano())/1e9, now.Sub(began).Seconds(), float64(c.number))
	return now
}

func fail(err error) {
	fmt.Fprintln(os.Stderr, err)
	os.Exit(1)
}

func connect(endpoints []string) *clientv3.Client {
	quiet := zap.NewProductionConfig()
	quiet.Level.SetLevel(zap.FatalLevel)
	config := clientv3.Config{Endpoints: endpoints, DialTimeout: connectTimeout, LogConfig: &quiet}
	if *tlsFiles != "" {
		files := transport.TLSInfo{
			TrustedCAFile: *tlsFiles + "/ca.pem",
			CertFile:      *tlsFiles + "/cert.pem",
			KeyFile:       *tlsFiles + "/key.pem",
		}
		var err error
		if config.TLS, err = files.ClientConfig(); err != nil {
			fail(err)
		}
	}
	client, err := clientv3.New(config)
	if err != nil {
		fail(err)
	}
	return client
}

func main() {
	flag.Parse()
	if *operation == "propose" {
		serveJobs()
		return
	}
	value := strings.Repeat("v", *size)
	shared := connect(strings.Split(*addresses, ","))
	all := make([]*caller, *callers)
	for i := range all {
		all[i] = &caller{client: shared, own: fmt.Sprintf("%s-%d", *name, i), number: i}
		ctx, cancel := context.WithTimeout(context.Background(), connectTimeout)
		if _, err := shared.Put(ctx, all[i].own, value); err != nil {
			fail(err)
		}
		cancel()
	}
	fmt.Println("ready")
	bufio.NewReader(os.Stdin).ReadString('\n')

	end := time.Now().Add(time.Duration(*seconds * float64(time.Second)))
	var group sync.WaitGroup
	for _, c := range all {
		group.Add(1)
		go func(c *caller) {
			defer group.Done()
			if *operation == "lock" {
				c.lock(end)
			} else {
				c.work(end, value)
			}
		}(c)
	}
	group.Wait()

	numbers := []float64{0}
	for _, c := range all {
		numbers[0] += float64(c.errors)
		numbers = append(numbers, c.samples...)
	}
	if err := binary.Write(os.Stdout, binary.LittleEndian, numbers); err != nil {
		fail(err)
	}
}
