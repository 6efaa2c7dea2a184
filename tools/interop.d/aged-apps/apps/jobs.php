<?php
// The request loop of the PHP applications. deployment.py describes the protocol.

ini_set('display_errors', 'stderr');
ini_set('memory_limit', '-1');
define('URL', getenv('REDIS_URL'));
define('SETTINGS', json_decode(getenv('SETTINGS'), true));
define('PAYLOAD', file_get_contents(SETTINGS['payload']));

function report(string $error): void
{
    fwrite(STDERR, "application error: $error\n");
}

// phpredis returns false for most error replies, and the libraries do not notice.
function report_last_error(Redis $client): void
{
    if ($error = $client->getLastError()) {
        report($error);
        $client->clearLastError();
    }
}

function serve(Redis $client, array $verbs): void
{
    set_exception_handler(fn (Throwable $error) => report($error->getMessage()));
    echo "null\n";
    while ($line = fgets(STDIN)) {
        [$verb, $request] = json_decode($line, true);
        $reply = $verbs[$verb](...$request);
        report_last_error($client);
        echo json_encode($reply), "\n";
    }
}
