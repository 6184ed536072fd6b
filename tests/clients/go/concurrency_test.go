package clients

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"math/rand"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	amqp "github.com/rabbitmq/amqp091-go"
)

const (
	// workers is the number of publishing goroutines, and of consuming goroutines, on one connection.
	workers = 8
	// messagesPerWorker is large enough that the frames of different channels interleave many times.
	messagesPerWorker = 400
	// concurrentTimeout is reached only by a failing test.
	concurrentTimeout = 2 * time.Minute
)

// bodyLengths includes bodies that need several frames, because the library can switch channels between two frames.
var bodyLengths = []int{8, 20, 100, 100, 1000, 1000, 5000, 20000}

// checkedBody returns the body of a message. The first 8 bytes name the message and determine all other bytes.
func checkedBody(worker, number int) []byte {
	random := rand.New(rand.NewSource(int64(worker)<<32 | int64(number)))
	body := make([]byte, bodyLengths[random.Intn(len(bodyLengths))])
	random.Read(body)
	binary.BigEndian.PutUint32(body, uint32(worker))
	binary.BigEndian.PutUint32(body[4:], uint32(number))
	return body
}

// publishChecked publishes the messages of one worker on a channel of its own and waits for their confirms.
func publishChecked(ctx context.Context, connection *amqp.Connection, queue string, worker int) error {
	channel, err := connection.Channel()
	if err != nil {
		return err
	}
	if err := channel.Confirm(false); err != nil {
		return err
	}
	confirms := make([]*amqp.DeferredConfirmation, messagesPerWorker)
	for number := range confirms {
		message := amqp.Publishing{DeliveryMode: amqp.Persistent, Body: checkedBody(worker, number)}
		// The broker handles messages with headers on a different path.
		if number%3 == 0 {
			message.Headers = amqp.Table{"number": int32(number)}
		}
		if confirms[number], err = channel.PublishWithDeferredConfirm("", queue, false, false, message); err != nil {
			return err
		}
	}
	for number, confirm := range confirms {
		if acked, err := confirm.WaitContext(ctx); !acked {
			return fmt.Errorf("message %d of worker %d is not confirmed (%v)", number, worker, err)
		}
	}
	return nil
}

// consumeChecked expects the messages of one worker, intact and in order, on a channel of its own.
func consumeChecked(ctx context.Context, connection *amqp.Connection, queue string, worker int) error {
	channel, err := connection.Channel()
	if err != nil {
		return err
	}
	if err := channel.Qos(50, 0, false); err != nil {
		return err
	}
	deliveries, err := channel.Consume(queue, "", false, false, false, false, nil)
	if err != nil {
		return err
	}
	// A leader election on an overloaded cluster can redeliver messages, which can then arrive in any order.
	var seen [messagesPerWorker]bool
	for count, last := 0, -1; count < messagesPerWorker; {
		select {
		case <-ctx.Done():
			return fmt.Errorf("worker %d received %d of %d messages", worker, count, messagesPerWorker)
		case delivery, open := <-deliveries:
			if !open {
				return fmt.Errorf("the consumer of worker %d ended after %d messages", worker, count)
			}
			number := messagesPerWorker
			if len(delivery.Body) >= 8 {
				number = int(binary.BigEndian.Uint32(delivery.Body[4:]))
			}
			if number >= messagesPerWorker || !bytes.Equal(delivery.Body, checkedBody(worker, number)) {
				return fmt.Errorf("worker %d received a corrupt body of %d bytes", worker, len(delivery.Body))
			}
			if header, has := delivery.Headers["number"]; has != (number%3 == 0) || has && header != int32(number) {
				return fmt.Errorf("message %d of worker %d has the headers %v", number, worker, delivery.Headers)
			}
			if !delivery.Redelivered {
				if number <= last || seen[number] {
					return fmt.Errorf("worker %d received message %d after message %d", worker, number, last)
				}
				last = number
			}
			if !seen[number] {
				seen[number] = true
				count++
			}
			if err := delivery.Ack(false); err != nil {
				return err
			}
		}
	}
	return nil
}

// shareOneConnection runs all publishers and consumers on one connection.
func shareOneConnection(t *testing.T, url string, durable bool, arguments amqp.Table) {
	connection := must(amqp.DialConfig(url, amqp.Config{FrameSize: 8192}))(t)
	defer connection.Close()
	ctx, cancel := context.WithTimeout(context.Background(), concurrentTimeout)
	defer cancel()
	channel := openChannel(t, connection)
	queues := make([]string, workers)
	for worker := range queues {
		queues[worker] = must(channel.QueueDeclare(name("concurrent"), durable, false, !durable, false, arguments))(t).Name
	}

	var running sync.WaitGroup
	for worker, queue := range queues {
		for _, role := range []func(context.Context, *amqp.Connection, string, int) error{publishChecked, consumeChecked} {
			running.Go(func() {
				if err := role(ctx, connection, queue, worker); err != nil {
					t.Error(err)
					cancel()
				}
			})
		}
	}
	running.Wait()
	for _, queue := range queues {
		must(channel.QueueDelete(queue, false, false, false))(t)
	}
}

// shareWithEachQueueType uses the next node for each type of queue.
func shareWithEachQueueType(t *testing.T, urls []string) {
	t.Run("exclusive", func(t *testing.T) { shareOneConnection(t, urls[0], false, nil) })
	t.Run("classic", func(t *testing.T) { shareOneConnection(t, urls[1%len(urls)], true, nil) })
	t.Run("quorum", func(t *testing.T) {
		shareOneConnection(t, urls[2%len(urls)], true, amqp.Table{"x-queue-type": "quorum"})
	})
}

func TestGoroutinesShareOneConnectionToOneNode(t *testing.T) {
	shareWithEachQueueType(t, []string{url()})
}

func TestGoroutinesShareOneConnectionToACluster(t *testing.T) {
	urls := strings.Fields(os.Getenv("AMQP_CLUSTER_URLS"))
	if len(urls) == 0 {
		t.Skip("AMQP_CLUSTER_URLS names no nodes")
	}
	shareWithEachQueueType(t, urls)
}
