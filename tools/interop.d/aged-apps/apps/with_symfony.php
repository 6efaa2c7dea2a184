<?php
require 'jobs.php';
require 'Symfony/Component/Cache/autoload.php';

use Symfony\Component\Cache\Adapter\{RedisAdapter, RedisTagAwareAdapter};

// The adapter logs errors instead of throwing them.
class Reporter extends Psr\Log\AbstractLogger
{
    public function log($level, $message, array $context = []): void
    {
        report($message);
    }
}

$client = RedisAdapter::createConnection(URL);
$cache = new RedisTagAwareAdapter($client, 'shop');
$cache->setLogger(new Reporter());
$items = fn (array $names) => iterator_to_array($cache->getItems(array_map(fn ($name) => "page-$name", $names)));
serve($client, [
    'store' => function (array $names) use ($cache, $items) {
        foreach ($items($names) as $key => $item) {
            $cache->saveDeferred($item->set($key)->tag('pages'));
        }
        $cache->commit() || report('commit failed');
    },
    'hits' => fn (array $names) => count(array_filter($items($names), fn ($item) => $item->isHit())),
    'invalidate' => fn () => $cache->invalidateTags(['pages']) || report('invalidateTags failed'),
]);
