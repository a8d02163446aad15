// The operation "propose": a proposer of `python -m bench duel`. bench/duel/proposer.py describes
// the jobs, the tallies, and the lines that carry them.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"time"

	"go.etcd.io/etcd/clientv3"
)

// As in bench/duel/proposer.py.
const (
	valueBytes  = 100
	warmUpReads = 20
	warmUpTime  = time.Second
)

type job struct {
	Addresses []string
	Key       string
	Proposer  int64
	Seconds   float64
	Grace     float64
	Callers   int
}

type tally struct {
	Began     float64    `json:"began"`
	Ended     float64    `json:"ended"`
	Rounds    int        `json:"rounds"`
	Latencies []float64  `json:"latencies"`
	Winners   [][2]int64 `json:"winners"`
}

// propose makes one compare-and-set for a version, counted from 0. It returns the version that it
// has learned about, its winner, and whether this call has won. If it loses, the same transaction
// reads the latest version.
func propose(ctx context.Context, client *clientv3.Client, j job, ver int64) (int64, int64, bool, error) {
	value := fmt.Sprintf("%-*s", valueBytes, fmt.Sprint(j.Proposer, ver))
	done, err := client.Txn(ctx).
		If(clientv3.Compare(clientv3.Version(j.Key), "=", ver)).
		Then(clientv3.OpPut(j.Key, value)).
		Else(clientv3.OpGet(j.Key)).Commit()
	if err != nil || done.Succeeded {
		return ver, j.Proposer, true, err
	}
	latest := done.Responses[0].GetResponseRange().Kvs[0]
	var winner int64
	_, err = fmt.Sscan(string(latest.Value), &winner)
	return latest.Version - 1, winner, false, err
}

// compete runs the callers of a job, and sums up their tallies.
func compete(client *clientv3.Client, j job) tally {
	sum := tally{Began: sinceEpoch(), Latencies: []float64{}, Winners: [][2]int64{}}
	tallies := make(chan tally)
	for i := 0; i < j.Callers; i++ {
		go func() { tallies <- keepProposing(client, j) }()
	}
	for i := 0; i < j.Callers; i++ {
		t := <-tallies
		sum.Rounds += t.Rounds
		sum.Latencies = append(sum.Latencies, t.Latencies...)
		sum.Winners = append(sum.Winners, t.Winners...)
	}
	sum.Ended = sinceEpoch()
	return sum
}

func keepProposing(client *clientv3.Client, j job) tally {
	lastWin := time.Now()
	end := lastWin.Add(time.Duration(j.Seconds * float64(time.Second)))
	ctx, cancel := context.WithDeadline(
		context.Background(), end.Add(time.Duration(j.Grace*float64(time.Second))))
	defer cancel()
	var t tally
	for next := int64(0); time.Now().Before(end); {
		t.Rounds++
		ver, winner, won, err := propose(ctx, client, j, next)
		if err != nil {
			if time.Now().Before(end) {
				fail(err)
			}
			break
		}
		t.Winners = append(t.Winners, [2]int64{ver, winner})
		if won {
			now := time.Now()
			t.Latencies = append(t.Latencies, now.Sub(lastWin).Seconds())
			lastWin = now
		}
		next = ver + 1
	}
	return t
}

func sinceEpoch() float64 {
	return float64(time.Now().UnixNano()) / 1e9
}

// serveJobs serves jobs until standard input is closed.
func serveJobs() {
	lines := bufio.NewScanner(os.Stdin)
	for lines.Scan() {
		var j job
		if err := json.Unmarshal(lines.Bytes(), &j); err != nil {
			fail(err)
		}
		client := connect(j.Addresses)
		own, began := fmt.Sprintf("%s/%d", j.Key, j.Proposer), time.Now()
		for i := 0; i < warmUpReads && time.Since(began) < warmUpTime; i++ {
			if _, err := client.Get(context.Background(), own); err != nil {
				fail(err)
			}
		}
		fmt.Println("ready")
		lines.Scan()
		t := compete(client, j)
		client.Close()
		if err := json.NewEncoder(os.Stdout).Encode(t); err != nil {
			fail(err)
		}
	}
}
