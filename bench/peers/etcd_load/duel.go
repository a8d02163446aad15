// The operation "propose": a proposer of `python -m bench duel`. bench/duel/proposer.py describes
// the jobs, the tallies, and the lines that carry them.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"math"
	"math/rand"
	"os"
	"strconv"
	"time"

	"go.etcd.io/etcd/clientv3"
)

// As in bench/duel/proposer.py.
const (
	valueBytes  = 100
	warmUpReads = 20
	warmUpTime  = time.Second
	timeout     = 5 * time.Second // paxoskv's default
)

// By how much each strategy with a backoff stretches the bounds of paxoskv's: 32 round trips and 1 s.
var patience = map[string]float64{"etcd-backoff": 1, "etcd-patient": 8}

type job struct {
	Addresses []string
	Strategy  string
	Key       string
	Proposer  int64
	Seconds   float64
	WarmUp    float64 `json:"warm_up"`
	Work      float64
	Pause     float64
	Conflicts float64
	Seed      int64
	Arrivals  []float64 // nil: a closed loop
}

type tally struct {
	Began     float64    `json:"began"`
	Ended     float64    `json:"ended"`
	Rounds    int        `json:"rounds"`
	Latencies []float64  `json:"latencies"`
	Winners   [][2]int64 `json:"winners"`
	Earlier   [][2]int64 `json:"earlier_winners"`
	Timeouts  int        `json:"timeouts"`
	OpenWaits []float64  `json:"open_waits"`
	Private   int        `json:"private_wins"`
}

// propose makes one compare-and-set for a version, counted from 0. It returns the version that it
// has learned about, its winner, and whether this call has won. If it loses, the same transaction
// reads the latest version.
func propose(ctx context.Context, client *clientv3.Client, j job, key string, ver int64) (int64, int64, bool, error) {
	value := fmt.Sprintf("%-*s", valueBytes, fmt.Sprint(j.Proposer, ver))
	done, err := client.Txn(ctx).
		If(clientv3.Compare(clientv3.Version(key), "=", ver)).
		Then(clientv3.OpPut(key, value)).
		Else(clientv3.OpGet(key)).Commit()
	if err != nil || done.Succeeded {
		return ver, j.Proposer, true, err
	}
	latest := done.Responses[0].GetResponseRange().Kvs[0]
	var winner int64
	_, err = fmt.Sscan(string(latest.Value), &winner)
	return latest.Version - 1, winner, false, err
}

// compete proposes until time is up, and returns the tally from the time `began` on.
func compete(client *clientv3.Client, j job, began time.Time) tally {
	end := began.Add(duration(j.Seconds))
	ctx, cancel := context.WithDeadline(context.Background(), end)
	defer cancel()
	wait := func(seconds float64) bool {
		if seconds > 0 {
			select {
			case <-time.After(duration(seconds)):
			case <-ctx.Done():
			}
		}
		return time.Now().Before(end)
	}
	// JSON would have null for a list that is nil.
	t := tally{Ended: j.Seconds, Latencies: []float64{}, OpenWaits: []float64{}}
	t.Winners, t.Earlier = [][2]int64{}, [][2]int64{}
	waiting := []time.Time{}
	for _, at := range j.Arrivals {
		waiting = append(waiting, began.Add(duration(at-j.WarmUp)))
	}
	if j.Arrivals == nil {
		waiting = append(waiting, began)
	}
	conflicts, next, key := rand.New(rand.NewSource(j.Seed)), map[string]int64{}, ""
	losses, pauses := 0, rand.New(rand.NewSource(j.Seed+1))
	// If rivals write the shared key, its version is stale after any time away from it.
	hasRivals, wasAway := false, false
	for ; len(waiting) > 0; wait(j.Pause) {
		if key == "" { // the next operation begins
			if j.Arrivals != nil && time.Until(waiting[0]) > 0 {
				wasAway = true
				wait(time.Until(waiting[0]).Seconds())
			}
			if key = j.Key; 100*conflicts.Float64() >= j.Conflicts {
				key = ownKey(j)
			}
		}
		if key == j.Key && hasRivals && wasAway && time.Now().Before(end) {
			// A Txn that loses costs a log entry and an fsync, while the member that is called
			// answers this read alone. The Txn verifies the version, and reports a lasting error.
			if time.Now().After(began) {
				t.Rounds++
			}
			if got, err := client.Get(ctx, key, clientv3.WithSerializable()); err == nil {
				hasRivals, next[key] = got.Kvs[0].Version > next[key], got.Kvs[0].Version
			}
		}
		wasAway = key != j.Key || j.Pause > 0
		if !wait(j.Work) {
			break
		}
		called := time.Now()
		if called.After(began) {
			t.Rounds++
		}
		ver, winner, won, err := propose(ctx, client, j, key, next[key])
		now := time.Now()
		if now.After(began) && now.Sub(called) > timeout {
			t.Timeouts++
		}
		if !now.Before(end) {
			break
		}
		if err != nil {
			// The server's copy of the deadline may pass a moment before ours.
			if time.Until(end) > 10*time.Millisecond {
				fail(err)
			}
			break
		}
		next[key] = ver + 1
		switch {
		case key == j.Key && now.After(began):
			t.Winners = append(t.Winners, [2]int64{ver, winner})
		case key == j.Key:
			t.Earlier = append(t.Earlier, [2]int64{ver, winner})
		case won && now.After(began):
			t.Private++
		}
		if !won {
			hasRivals = true
			if losses++; patience[j.Strategy] > 0 {
				wasAway = true
				wait(pauses.Float64() * longestBackoff(losses, now.Sub(called), patience[j.Strategy]))
			}
			continue
		}
		losses = 0
		if now.After(began) {
			t.Latencies = append(t.Latencies, now.Sub(waiting[0]).Seconds())
		}
		if key = ""; j.Arrivals != nil {
			waiting = waiting[1:]
		} else if now.After(began) {
			waiting[0] = now
		}
	}
	for _, arrival := range waiting {
		t.OpenWaits = append(t.OpenWaits, end.Sub(arrival).Seconds())
	}
	return t
}

// longestBackoff returns the bound of the nth pause in seconds, by the rule of paxoskv's backoff.
func longestBackoff(n int, roundTrip time.Duration, stretch float64) float64 {
	return math.Min(math.Min(math.Exp2(float64(n)), 32*stretch)*roundTrip.Seconds(), stretch)
}

func ownKey(j job) string {
	return fmt.Sprintf("%s/%d", j.Key, j.Proposer)
}

func duration(seconds float64) time.Duration {
	return time.Duration(seconds * float64(time.Second))
}

// serveJobs serves jobs. It ends the process when standard input is closed, even in a duel.
func serveJobs() {
	lines := make(chan string)
	go func() {
		input := bufio.NewScanner(os.Stdin)
		input.Buffer(nil, math.MaxInt32) // a job lists its arrivals
		for input.Scan() {
			lines <- input.Text()
		}
		os.Exit(0)
	}()
	for line := range lines {
		var j job
		if err := json.Unmarshal([]byte(line), &j); err != nil {
			fail(err)
		}
		client := connect(j.Addresses)
		own, began := ownKey(j), time.Now()
		for i := 0; i < warmUpReads && time.Since(began) < warmUpTime; i++ {
			if _, err := client.Get(context.Background(), own); err != nil {
				fail(err)
			}
		}
		fmt.Println("ready")
		start, _ := strconv.ParseFloat(<-lines, 64)
		time.Sleep(time.Until(time.Unix(0, int64(start*1e9))))
		t := compete(client, j, time.Unix(0, int64((start+j.WarmUp)*1e9)))
		client.Close()
		if err := json.NewEncoder(os.Stdout).Encode(t); err != nil {
			fail(err)
		}
	}
}
