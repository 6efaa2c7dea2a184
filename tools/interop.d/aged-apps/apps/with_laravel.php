<?php
require 'jobs.php';
require 'Illuminate/Queue/autoload.php';
require 'Illuminate/Events/autoload.php';

use Illuminate\Container\Container;
use Illuminate\Contracts;
use Illuminate\Queue\{Capsule\Manager, Events\Looping, Worker, WorkerOptions};

class Work
{
    public function __construct(public string $name, public string $payload = PAYLOAD) {}

    public function handle(): void
    {
        $prefix = $this->payload === PAYLOAD ? '' : 'corrupt-';
        file_put_contents(getenv('DONE_FILE'), "$prefix$this->name\n", FILE_APPEND);
    }
}

class Reporter implements Contracts\Debug\ExceptionHandler
{
    public function report(Throwable $error) { report($error->getMessage()); }
    public function shouldReport(Throwable $error) { return true; }
    public function render($request, Throwable $error) {}
    public function renderForConsole($output, Throwable $error) {}
}

$container = new Container();
$container->instance(Contracts\Container\Container::class, $container);
$container->instance(Contracts\Bus\Dispatcher::class, new Illuminate\Bus\Dispatcher($container));
$container->instance('redis', new Illuminate\Redis\RedisManager($container, 'phpredis', ['default' => ['url' => URL]]));
$manager = new Manager($container);
$manager->addConnection(['driver' => 'redis', 'queue' => 'aged', 'retry_after' => 90]);
$queue = $manager->getConnection();
$client = $queue->getConnection()->client();

if (isset(SETTINGS['hoard'])) {
    // A worker holds one job. This one stands for many. It does not recover the jobs of the others,
    // as `pop` would.
    $reserve = function () {
        $this->retryAfter = SETTINGS['lapse'];
        return $this->retrieveNextJob('queues:aged')[0];
    };
    while ($reserve->call($queue));
    report_last_error($client);
    sleep(86_400);
} elseif ($argc > 1) {
    $events = new Illuminate\Events\Dispatcher($container);
    $events->listen(Looping::class, fn () => report_last_error($client));
    $worker = new Worker($manager->getQueueManager(), $events, new Reporter(), fn () => false);
    exit($worker->daemon('default', 'aged', new WorkerOptions(memory: 4096, sleep: 1, maxTries: 2)));
} else {
    serve($client, [
        'add' => function (array $names, ?float $due_at) use ($queue) {
            $jobs = array_map(fn ($name) => new Work($name), $names);
            if (!$due_at) {
                return $queue->bulk($jobs);
            }
            array_walk($jobs, fn ($job) => $queue->later(new DateTime('@' . (int) $due_at), $job));
        },
        'empty' => fn () => $queue->clear('aged'),
        // A job that fails throws an exception, which Reporter logs.
        'counts' => function () use ($queue, $client) {
            $active = $client->zCard('queues:aged:reserved');
            return ['waiting' => $queue->size() - $active, 'active' => $active, 'failed' => 0, 'retained' => 0];
        },
    ]);
}
