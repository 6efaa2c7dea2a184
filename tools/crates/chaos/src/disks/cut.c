// Shuts a mounted ext4 file system down without flushing its cache or journal, as if its disk had
// lost power. Usage: cut DIRECTORY
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <sys/ioctl.h>

#define EXT4_IOC_SHUTDOWN _IOR('X', 125, uint32_t)

int main(int count, char **arguments) {
    uint32_t without_flushing_the_journal = 2;
    int folder = count == 2 ? open(arguments[1], O_RDONLY) : -1;
    if (folder < 0 || ioctl(folder, EXT4_IOC_SHUTDOWN, &without_flushing_the_journal)) {
        perror("cut");
        return 1;
    }
    return 0;
}
